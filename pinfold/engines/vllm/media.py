"""Identifies a request's images, audio and video by the tensors that the model gets for them.

vLLM's block hashes cover only the name of each, which can be a client's UUID that means another
input in the next engine. The scheduler cannot tell such a name from a hash. The names stay as they
are, because routers and encoder connectors rely on them, and pinfold's keys add the content.
"""

from __future__ import annotations

import weakref
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final

import torch
from attrs import define, frozen

from pinfold.engines.identity import hash_json_value
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums
from pinfold.engines.lookups import ChunkSequence, MediaSuffixes

if TYPE_CHECKING:
    from vllm.multimodal.inputs import MultiModalFeatureSpec
    from vllm.v1.request import Request

NAMES_MAX: Final = 65_536
"""More names than vLLM's own caches have room for."""


@define
class _Content:
    """What a name has stood for in this engine."""

    checksum: str
    data: weakref.ref[Any]
    """vLLM's processor cache passes the same object again, which then needs no new checksum."""
    is_ambiguous: bool = False
    """The name has had two contents, and vLLM's own caches may serve either for the other."""


@frozen
class Media:
    """The multimodal inputs of one request, in the order of its prompt."""

    offsets: Sequence[int]
    _contents: Sequence[_Content]

    @property
    def checksums(self) -> list[str]:
        return [each.checksum for each in self._contents]

    def is_ambiguous(self) -> bool:
        """A later request can make this true."""
        return any(each.is_ambiguous for each in self._contents)

    def make_suffixes(self, sequences: Sequence[ChunkSequence]) -> MediaSuffixes:
        """A chunk's suffix covers the inputs that begin before its end, and so no later image."""
        *earlier, last = accumulate(self.checksums, _extend_suffix, initial="")
        by_chunk = {}
        for sequence in sequences:
            for number, chunk in enumerate(sequence.chunks, 1):
                begun = bisect_left(self.offsets, number * sequence.chunk_tokens)
                if begun < len(earlier):
                    by_chunk[chunk] = earlier[begun]
        return MediaSuffixes(last, by_chunk)


def _extend_suffix(suffix: str, checksum: str) -> str:
    return "+" + hash_json_value([suffix, checksum])


class MediaNames:
    """The content behind each name that one engine has recently seen."""

    def __init__(self) -> None:
        self._contents = OrderedDict[str, _Content]()

    def identify(self, request: Request) -> Media:
        """Each of the request's inputs must be readable (`is_readable`)."""
        features = request.mm_features
        offsets = [each.mm_position.offset for each in features]
        return Media(offsets, list(map(self._find_content, features)))

    def _find_content(self, feature: MultiModalFeatureSpec) -> _Content:
        content = self._contents.pop(feature.identifier, None)
        if content is None:
            content = _Content(_checksum_item(feature.data), weakref.ref(feature.data))
        elif content.data() is not feature.data:
            content.is_ambiguous |= content.checksum != _checksum_item(feature.data)
            content.data = weakref.ref(feature.data)
        self._contents[feature.identifier] = content
        if len(self._contents) > NAMES_MAX:
            self._contents.popitem(last=False)
        return content


def is_readable(feature: MultiModalFeatureSpec) -> bool:
    """With vLLM's cache in shared memory, the scheduler gets only an address."""
    item = feature.data
    if not item or "address" in item:
        return False
    return all(field.data is not None for field in item.values())


def _checksum_item(item: Any) -> str:
    return hash_json_value({name: _describe(field.data) for name, field in item.items()})


def _describe(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return list(map(_describe, value))
    if not isinstance(value, torch.Tensor):
        return repr(value)
    # A processor returns a view of a batch, whose strides depend on the other items.
    [checksum] = compute_tensor_checksums([value.detach().cpu().contiguous().view(-1)])
    return [str(value.dtype), list(value.shape), checksum]
