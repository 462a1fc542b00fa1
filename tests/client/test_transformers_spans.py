"""How a prompt's images become spans, chunks and cache keys. No model runs."""

from importlib.util import find_spec
from types import SimpleNamespace

import pytest

if not all(map(find_spec, ("torch", "transformers"))):
    pytest.skip("needs torch and transformers: make transformers", allow_module_level=True)

import torch
from torch import ones, tensor

from pinfold.engines.transformers.chunking import Chunking
from pinfold.engines.transformers.costs import estimate_encoder_cost
from pinfold.engines.transformers.image_layouts import divide_into_parts, select_items
from pinfold.engines.transformers.images import NO_IMAGES, Images, Span, read_images
from pinfold.engines.transformers.models import Uncacheable

IDS = tensor([[5, 9, 9, 5, 9, 9, 5]])
TYPES = (IDS == 9).long()
PLACES = [1, 2, 4, 5]
"""Those of the image token 9."""
BATCH = ones(2, 3, 16, 16)
TILES = ones(1, 2, 3, 4, 4)
SIZES = tensor([[8, 16], [16, 8]])


def make_config(model_type="mistral3", **vision):
    return SimpleNamespace(
        model_type=model_type,
        image_token_id=9,
        spatial_merge_size=2,
        vision_config=SimpleNamespace(patch_size=4, hidden_size=8, **vision),
        get_text_config=lambda decoder: SimpleNamespace(num_hidden_layers=2),
    )


def make_grids(*patches):
    grids = tensor([[1, 1, count] for count in patches])
    return {"pixel_values": ones(sum(patches), 6), "image_grid_thw": grids}


@pytest.mark.parametrize(
    ("inputs", "last_shape"),
    [
        ({"pixel_values": BATCH}, (1, 3, 16, 16)),
        ({"pixel_values": TILES}, (1, 1, 3, 4, 4)),
        (make_grids(4, 4), (4, 6)),
        ({"pixel_values": ones(2, 4, 6), "image_position_ids": ones(2, 4, 2)}, (1, 4, 6)),
        ({"pixel_values": BATCH, "image_sizes": SIZES}, (1, 3, 16, 8)),
    ],
    ids=["LLaVA", "Idefics", "Qwen", "Gemma 4", "Mistral"],
)
def test_each_image_has_its_own_tokens_and_pixels(inputs, last_shape):
    first, last = divide_into_parts(make_config(), PLACES, inputs)
    assert (first, last) == ((1, 3, slice(0, 1)), (4, 6, slice(1, 2)))
    assert select_items(inputs, last.items)["pixel_values"].shape == last_shape


def test_images_without_text_between_them_are_one_part():
    parts = divide_into_parts(make_config(), [1, 2, 3, 4], {"pixel_values": BATCH})
    assert parts == [(1, 5, slice(0, 2))]


IRREGULAR = {
    "flat mask": {"pixel_values": BATCH, "pixel_attention_mask": ones(2)},
    "mask of other images": {"pixel_values": BATCH, "pixel_attention_mask": ones(3, 4, 4)},
    "mask of other tiles": {"pixel_values": TILES, "pixel_attention_mask": ones(1, 3, 4, 4)},
    "pixels without channels": {"pixel_values": ones(2, 4, 4)},
    "grid of other pixels": make_grids(4, 4) | {"pixel_values": ones(9, 6)},
    "image without patches": make_grids(4, 0, 4),
    "fraction of a token": make_grids(4, 3, 1),
    "sizes of tiles": {"pixel_values": ones(2, 4, 4), "image_sizes": SIZES},
    "image of one token": {"pixel_values": BATCH, "image_sizes": tensor([[8, 8], [8, 24]])},
    "tiles in two rows": {"pixel_values": ones(2, 2, 3, 4, 4)},
    "tile of zeros": {"pixel_values": TILES * tensor([1, 0]).view(2, 1, 1, 1)},
}


@pytest.mark.parametrize("name", IRREGULAR)
def test_irregular_inputs_are_one_span_from_the_start(name):
    images = read_images(make_config(), IDS, IRREGULAR[name])
    assert [(span.start, span.end) for span in images.spans] == [(0, 6)]
    assert images.slice_inputs(0, 6, IDS.device) == IRREGULAR[name]


def test_image_sizes_divide_only_mistrals_images():
    inputs = {"pixel_values": BATCH, "image_sizes": SIZES}
    assert divide_into_parts(make_config("llava"), PLACES, inputs) == []


@pytest.mark.parametrize(("types", "starts"), [(TYPES, [1, 4]), (0 * TYPES, [0])])
def test_images_are_divided_only_if_each_mask_marks_their_tokens(types, starts):
    inputs = {"pixel_values": BATCH, "token_type_ids": TYPES, "mm_token_type_ids": types}
    assert [span.start for span in read_images(make_config(), IDS, inputs).spans] == starts


@pytest.mark.parametrize(
    ("ids", "inputs", "reason"),
    [
        (IDS, {"pixel_values": BATCH.tolist()}, "not a plain tensor"),
        (IDS, {"pixel_values": BATCH.to_sparse()}, "not a plain tensor"),
        (IDS, {"pixel_values": BATCH.to("meta")}, "not a plain tensor"),
        (IDS, {"token_type_ids": TYPES[:, :-1]}, "does not match"),
        (IDS, {"token_type_ids": torch.ones_like(IDS)}, "does not match"),
        (IDS[:, :1], {}, "must contain their tokens"),
        (IDS[:, :-1], {}, "end with text"),
    ],
)
def test_unfit_image_input_is_uncacheable(ids, inputs, reason):
    with pytest.raises(Uncacheable, match=reason):
        read_images(make_config(), ids, {"pixel_values": BATCH} | inputs)


@pytest.mark.parametrize("name", ["depth", "num_hidden_layers"])
def test_encoders_cost_grows_with_its_depth(name):
    none, one, three = (estimate_encoder_cost(make_config(**{name: n}), 480) for n in (0, 1, 3))
    assert none == 0 < 3 * one == three


def make_chunking(start, digest="cat"):
    return Chunking(4, Images({}, [Span(start, 11, None, digest, 0)]))


def make_chain(chunking):
    return chunking.make_chain(list(range(20)), ("m", "r"), 1, "t")


def test_image_ends_a_chunk_and_no_hit_ends_within_it():
    chunking = make_chunking(6)
    assert chunking.list_bounds(0, 5) == [0, 4, 8, 11, 15, 19]
    assert list(map(chunking.count_chunks, (3, 10, 11, 14, 15))) == [0, 2, 3, 3, 4]
    assert list(map(chunking.round_down, range(5))) == [0, 1, 1, 3, 4]


def test_only_the_chunks_before_an_image_have_the_keys_of_text():
    text, cat, dog = map(
        make_chain, (Chunking(4, NO_IMAGES), make_chunking(6), make_chunking(6, "dog"))
    )
    assert text[0] == cat[0] == dog[0]
    assert len({key.prefix for key in text[1:] + cat[1:] + dog[1:]}) == 3 * 4


@pytest.mark.parametrize("start", [1, 6])
def test_chain_with_an_image_has_its_first_chunk_as_root(start):
    first, *later = make_chain(make_chunking(start))
    assert (first.root, {key.root for key in later}) == ("", {first.prefix})
