"""The images of a call. Its first pass computes all of them, or its hit covers all of them.

Either way, the call continues as text. See images in transformers in specs/engines.md.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any, Final, NamedTuple

import torch

from pinfold.backends.tensors import is_dense
from pinfold.engines.identity import hash_json_value
from pinfold.engines.transformers.costs import estimate_encoder_cost
from pinfold.engines.transformers.models import ATTENTION, Uncacheable

ENCODER_INPUTS: Final = (
    "pixel_values",
    "pixel_attention_mask",
    "image_grid_thw",
    "image_position_ids",
    "image_sizes",
)
MODALITY_MASKS: Final = ("token_type_ids", "mm_token_type_ids")
"""Arguments in which a multimodal model's processor marks text with 0."""
IMAGE_INPUTS: Final = (*ENCODER_INPUTS, *MODALITY_MASKS)


class Images(NamedTuple):
    inputs: dict[str, torch.Tensor]
    """The arguments of `generate` that only the first pass needs."""
    end: int
    """The number of tokens up to the last image's end, and so the shortest hit."""
    digest: str
    """A hash of everything that those tokens' KV depends on, besides the model's identity."""
    encoder_cost: float
    """The work that a hit saves besides its tokens, in the unit of `costs.py`."""

    def slice_inputs(self, tokens: int, device: torch.device) -> dict[str, torch.Tensor]:
        """Return the arguments of a first pass over this many tokens, which is at least `end`."""
        return {
            name: value[:, :tokens].to(device) if name in MODALITY_MASKS else value
            for name, value in self.inputs.items()
        }


NO_IMAGES: Final = Images(inputs={}, end=0, digest="", encoder_cost=0)


def read_images(config: Any, ids: torch.Tensor, inputs: dict[str, Any]) -> Images:
    """Describe the images of one unpadded prompt. Raises `Uncacheable`."""
    for name, value in inputs.items():
        if type(value) is not torch.Tensor or not is_dense(value):
            raise Uncacheable(f"{name} is not a plain tensor")
    tokens = ids[0].tolist()
    image_token = config.image_token_id
    end = max((at for at, token in enumerate(tokens, 1) if token == image_token), default=0)
    if not 0 < end < len(tokens):
        raise Uncacheable("a prompt with images must contain their tokens, and end with text")
    for name in MODALITY_MASKS:
        if name in inputs and (inputs[name].shape != ids.shape or inputs[name][:, end:].any()):
            raise Uncacheable(f"{name} does not match the images")
    # The identity has only the text model's implementation. A model without an encoder has none.
    attention = getattr(config.vision_config, "_attn_implementation", None)
    if attention is not None and not ATTENTION.fullmatch(attention):
        raise Uncacheable(f"the attention implementation {attention} is unknown")
    hashes = {
        name: _hash_tensor(value[:, :end] if name in MODALITY_MASKS else value)
        for name, value in inputs.items()
    }
    return Images(
        inputs=inputs,
        end=end,
        digest=hash_json_value([tokens[:end], hashes, attention]),
        encoder_cost=estimate_encoder_cost(config, inputs["pixel_values"].numel()),
    )


def _hash_tensor(tensor: torch.Tensor) -> str:
    """Use SHA-256, because the author of an image could craft a collision of a faster hash.

    The kind of device counts, so that pixels which the encoder would refuse find no hit.
    """
    data = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    digest = sha256(data.data).hexdigest()
    return f"{tensor.device.type} {tensor.dtype} {tuple(tensor.shape)} {digest}"
