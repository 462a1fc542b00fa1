"""Makes SGLang 0.5.23 name media by their content, even if a client passes `mm_hashes`."""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.managers import io_struct, mm_utils

from pinfold.engines.identity import hash_json_value


def add_content_to_media_hashes(request: Any) -> None:
    """Change each hash that a request or a batch brings along, unless it is its item's own.

    The given hash remains a part, because some processors put their settings into it. The new one
    also keeps SGLang from reusing the embeddings of another image.
    """
    requests = request if isinstance(request, io_struct.BaseBatchReq) else [request]
    all_inputs = [each.mm_inputs for each in requests if hasattr(each.mm_inputs, "mm_items")]
    # The samples of one prompt can have the same items.
    items = {id(item): item for inputs in all_inputs for item in inputs.mm_items}
    changed = {number for number, item in items.items() if _rehash_item(item)}
    for inputs in all_inputs:
        if own := [item for item in inputs.mm_items if id(item) in changed]:
            inputs.padded_input_ids = inputs.build_padded_input_ids(inputs.padded_input_ids, own)


def _rehash_item(item: Any) -> bool:
    """Return whether the item's hash has changed."""
    # The scheduler hashes an item without a hash itself, and only a processor sets `identity`.
    if item.hash is None or item.identity is not None:
        return False
    content = item.precomputed_embeddings if item.feature is None else item.feature
    if not _is_readable(content):
        return False
    content_hash = mm_utils.hash_feature(content)
    if content_hash == item.hash:
        return False
    item.set_hash(int(hash_json_value([item.hash, content_hash])[:16], 16))
    return True


def _is_readable(content: Any) -> bool:
    """Reading a feature that comes through a GPU's pool would use up the model's own read."""
    if isinstance(content, list):
        return bool(content) and all(map(torch.is_tensor, content))
    return hasattr(content, "__array__")
