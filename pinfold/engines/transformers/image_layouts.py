"""Finds each image's tokens, and its part of the encoder's inputs, in each family's layout."""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

import torch

Inputs = dict[str, torch.Tensor]
TILED_DIMS: Final = 5
"""Idefics gives the pixels as prompts, tiles, channels, rows and columns."""
BATCHED_DIMS: Final = 4
"""Most families give them as images, channels, rows and columns."""


class Part(NamedTuple):
    """The tokens of some consecutive images or tiles."""

    start: int
    end: int
    items: slice | None
    """Those images, or None for all inputs as they are."""


class _Cut(NamedTuple):
    """A place between two images, as the counts of what precedes it."""

    items: int
    image_tokens: int


def divide_into_parts(config: Any, places: list[int], inputs: Inputs) -> list[Part]:
    """Return a part for each image, or none if the inputs are irregular.

    `places` are the positions of the image tokens. Images without text between them stay together,
    because a model may treat them as one.
    """
    sizes = _measure_items(config, inputs)
    total = sum(sizes)
    if not sizes or not all(sizes) or any(size * len(places) % total for size in sizes):
        return []
    cuts = [_Cut(items=0, image_tokens=0)]
    for items, size in enumerate(accumulate(sizes), 1):
        count = size * len(places) // total
        if count == len(places) or places[count] > places[count - 1] + 1:
            cuts.append(_Cut(items, count))
    return [
        Part(
            start=places[before.image_tokens],
            end=places[after.image_tokens - 1] + 1,
            items=slice(before.items, after.items),
        )
        for before, after in pairwise(cuts)
    ]


def _measure_items(config: Any, inputs: Inputs) -> list[int]:
    """Return numbers that are proportional to each image's tokens, or none if that is unknown."""
    pixels = inputs["pixel_values"]
    if not all(each.ndim > 1 for each in inputs.values()):
        return []
    if "image_grid_thw" in inputs:  # Qwen has a row of pixels for each patch
        patches = inputs["image_grid_thw"].prod(-1).flatten()
        return list(patches.tolist()) if patches.sum() == len(pixels) else []
    item_dims = 2 if pixels.ndim == TILED_DIMS else 1
    if any(each.shape[:item_dims] != pixels.shape[:item_dims] for each in inputs.values()):
        return []
    if "image_position_ids" in inputs:  # Gemma 4 marks its padding with -1
        is_patch = (inputs["image_position_ids"] != -1).all(-1)
        return list(is_patch.reshape(len(pixels), -1).sum(-1).tolist())
    if "image_sizes" in inputs:
        if config.model_type != "mistral3" or pixels.ndim != BATCHED_DIMS:
            return []
        side = config.vision_config.patch_size * config.spatial_merge_size
        tokens = list((inputs["image_sizes"] // side).flatten(1).prod(-1).tolist())
        return [] if 1 in tokens else tokens  # Mistral's encoder fails on a single token alone
    if pixels.ndim == TILED_DIMS:
        has_no_empty_tile = pixels.flatten(2).any(2).all()  # Idefics drops a tile of zeros
        return [1] * pixels.shape[1] if len(pixels) == 1 and has_no_empty_tile else []
    return [1] * len(pixels) if pixels.ndim == BATCHED_DIMS else []


def select_items(inputs: Inputs, items: slice | None) -> Inputs:
    """Return the encoder's inputs for some images."""
    if items is None:
        return inputs
    pixels = inputs["pixel_values"]
    if pixels.ndim == TILED_DIMS:
        return {name: value[:, items] for name, value in inputs.items()}
    selected = {name: value[items] for name, value in inputs.items()}
    if "image_grid_thw" in inputs:
        rows = [0, *accumulate(inputs["image_grid_thw"].prod(-1).tolist())]
        selected["pixel_values"] = pixels[rows[items.start] : rows[items.stop]]
    if "image_sizes" in inputs:  # Mistral pads all images to the largest, and ignores the padding
        height, width = selected["image_sizes"].amax(0).tolist()
        selected["pixel_values"] = selected["pixel_values"][..., :height, :width]
    return selected
