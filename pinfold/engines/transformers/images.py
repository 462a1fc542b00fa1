"""The images of a call. Neither a pass nor a hit ends inside one.

See images in transformers in specs/transformers.md.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any, Final, NamedTuple

import torch

from pinfold.backends.tensors import is_dense
from pinfold.engines.identity import hash_json_value
from pinfold.engines.transformers.costs import estimate_encoder_cost
from pinfold.engines.transformers.image_layouts import Inputs, Part, divide_into_parts, select_items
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


class Span(NamedTuple):
    """The tokens of one image or tile, or of several that cannot be separated."""

    start: int
    end: int
    items: slice | None
    """Its images among the encoder's inputs, or None for all inputs as they are."""
    digest: str
    """A hash of everything that its KV depends on, besides what precedes it and the identity."""
    encoder_cost: float
    """The work that a hit saves besides its tokens, in the unit of `costs.py`."""


class Images(NamedTuple):
    inputs: Inputs
    """The arguments of `generate` that only the passes with images need."""
    spans: list[Span]

    @property
    def end(self) -> int:
        """The number of tokens up to the last image's end."""
        return self.spans[-1].end if self.spans else 0

    def find_divided(self, tokens: int) -> Span | None:
        """Return the span of which a prefix of this many tokens has only a part."""
        return next((span for span in self.spans if span.start < tokens < span.end), None)

    def estimate_encoder_cost(self, tokens: int) -> float:
        """Return the cost of encoding the images within this many tokens."""
        return sum(span.encoder_cost for span in self.spans if span.end <= tokens)

    def slice_inputs(self, start: int, end: int, device: torch.device) -> Inputs:
        """Return the arguments of a pass over these tokens."""
        parts = [span.items for span in self.spans if start < span.end <= end]
        if not parts:
            return {}
        first, last = parts[0], parts[-1]
        items = None if first is None or last is None else slice(first.start, last.stop)
        # Gemma reads the token types by their position in the whole prompt.
        masks = _pick(self.inputs, MODALITY_MASKS)
        types = {name: mask[:, :end].to(device) for name, mask in masks.items()}
        return select_items(_pick(self.inputs, ENCODER_INPUTS), items) | types


NO_IMAGES: Final = Images(inputs={}, spans=[])


def read_images(config: Any, ids: torch.Tensor, inputs: dict[str, Any]) -> Images:
    """Describe the images of one unpadded prompt. Raises `Uncacheable`."""
    for name, value in inputs.items():
        if type(value) is not torch.Tensor or not is_dense(value):
            raise Uncacheable(f"{name} is not a plain tensor")
    tokens = ids[0].tolist()
    image_token = config.image_token_id
    places = [place for place, token in enumerate(tokens) if token == image_token]
    end = places[-1] + 1 if places else 0
    if not 0 < end < len(tokens):
        raise Uncacheable("a prompt with images must contain their tokens, and end with text")
    masks = _pick(inputs, MODALITY_MASKS)
    for name, mask in masks.items():
        if mask.shape != ids.shape or mask[:, end:].any():
            raise Uncacheable(f"{name} does not match the images")
    # The identity has only the text model's implementation. A model without an encoder has none.
    attention = getattr(config.vision_config, "_attn_implementation", None)
    if attention is not None and not ATTENTION.fullmatch(attention):
        raise Uncacheable(f"the attention implementation {attention} is unknown")
    encoder_inputs = _pick(inputs, ENCODER_INPUTS)
    # With other token types, attention or positions may differ anywhere before the end.
    are_types_plain = all((mask == (ids == image_token).to(mask)).all() for mask in masks.values())
    parts = divide_into_parts(config, places, encoder_inputs) if are_types_plain else []
    spans = []
    for part in parts or [Part(start=0, end=end, items=None)]:
        own = select_items(encoder_inputs, part.items)
        types = {name: mask[:, part.start : part.end] for name, mask in masks.items()}
        hashes = {name: _hash_tensor(value) for name, value in (own | types).items()}
        digest = hash_json_value([part.start, tokens[part.start : part.end], hashes, attention])
        cost = estimate_encoder_cost(config, own["pixel_values"].numel())
        spans.append(Span(*part, digest, cost))
    return Images(inputs, spans)


def _pick(inputs: Inputs, names: tuple[str, ...]) -> Inputs:
    return {name: inputs[name] for name in names if name in inputs}


def _hash_tensor(tensor: torch.Tensor) -> str:
    """Use SHA-256, because the author of an image could craft a collision of a faster hash.

    The kind of device counts, so that pixels which the encoder would refuse find no hit.
    """
    data = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    digest = sha256(data.data).hexdigest()
    return f"{tensor.device.type} {tensor.dtype} {tuple(tensor.shape)} {digest}"
