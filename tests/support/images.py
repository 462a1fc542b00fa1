"""Prompts with random images, in the form that each family's processor gives them."""

from functools import wraps
from typing import NamedTuple

import torch

from tests.support.architectures import ARCHITECTURES, IMAGE_TOKEN, add_probe, ask, build_model

MULTIMODAL = [name for name, each in ARCHITECTURES.items() if each.wrapper is not None]
IMAGE_START = 292
IMAGE_END = 293
TEXT_ONLY = {"suppress_tokens": [0, *range(280, 300)]}
"""Keeps a random model from replying with an image's token."""
IDEFICS_TYPES = "idefics3", "smolvlm"
ROUNDING = 1e-4
"""Qwen3.5 rounds differently if a prefill is cut within its blocks of 64 tokens."""


class Image(NamedTuple):
    seed: int
    height: int = 3
    width: int = 4
    """Up to eight tokens in each direction. LLaVA and Gemma 3 have only one size."""


def build_seeing_model(name, **settings):
    model = build_model(name, **settings)
    with torch.no_grad():  # some projectors start as zeros, which would hide the image
        for parameter in model.parameters():
            if parameter.ndim > 1 and not parameter.any():
                parameter.normal_(std=0.2)
    return model


def process_image(kind, image):
    """Return the number of an image's tokens, and its inputs."""
    seed, height, width = image

    def draw(*shape):
        return torch.rand(*shape, generator=torch.Generator().manual_seed(seed)) * 4 - 2

    tokens = height * width
    if kind.startswith("qwen"):
        grid = torch.tensor([[1, 2 * height, 2 * width]])
        return tokens, {"pixel_values": draw(4 * tokens, 96), "image_grid_thw": grid}
    if kind == "mistral3":
        sizes = torch.tensor([[8 * height, 8 * width]])
        return tokens, {"pixel_values": draw(1, 3, 64, 64), "image_sizes": sizes}
    if kind.startswith("gemma4"):
        scale = 2 if kind == "gemma4" else 1
        places = torch.cartesian_prod(torch.arange(scale * height), torch.arange(scale * width))
        padding = torch.full((64 * scale**2 - len(places), 2), -1)
        places = torch.cat([places.flip(-1), padding])[None]
        return tokens, {"pixel_values": draw(1, places.shape[1], 48), "image_position_ids": places}
    if kind in IDEFICS_TYPES:
        mask = torch.zeros(1, 1, 32, 32, dtype=torch.long)
        mask[..., : 4 * height, : 4 * width] = 1
        return 16, {"pixel_values": draw(1, 1, 3, 32, 32), "pixel_attention_mask": mask}
    return 64, {"pixel_values": draw(1, 3, 32, 32)}


class PlacedImage(NamedTuple):
    """An image's tokens in a prompt, and two of its random values, by which a test knows it."""

    start: int
    end: int
    first_value: float
    second_value: float


class ImagePrompt(NamedTuple):
    tokens: list[int]
    inputs: dict[str, torch.Tensor]
    """The arguments besides the tokens and their mask."""
    images: list[PlacedImage]

    @property
    def end(self):
        """The number of tokens up to the last image's end."""
        return len(self.tokens) - self.tokens[::-1].index(IMAGE_TOKEN)

    def replace_inputs(self, **inputs):
        return self._replace(inputs=self.inputs | inputs)


def make_prompt(model, *parts):
    """Join lists of tokens and `Image`s."""
    kind = model.config.model_type
    tokens = []
    images = []
    placed = []
    for part in parts:
        if isinstance(part, Image):
            count, inputs = process_image(kind, part)
            values = inputs["pixel_values"].flatten()[1:3].tolist()
            placed.append(PlacedImage(len(tokens) + 1, len(tokens) + 1 + count, *values))
            tokens += [IMAGE_START, *[IMAGE_TOKEN] * count, IMAGE_END]
            images.append(inputs)
        else:
            tokens += part
    dim = 1 if kind in IDEFICS_TYPES else 0
    names = images[0] if images else ()
    inputs = {name: torch.cat([image[name] for image in images], dim) for name in names}
    if kind.startswith(("qwen", "gemma")):
        name = "token_type_ids" if kind == "gemma3" else "mm_token_type_ids"
        inputs[name] = (torch.tensor([tokens]) == IMAGE_TOKEN).long()
    return ImagePrompt(tokens, inputs, placed)


class Viewer:
    """Asks a `PrefixCache` about images, and records what the model's encoder gets."""

    def __init__(self, cached, monkeypatch):
        self.cached = cached
        self.model = cached.model
        self.encoded = []
        """The places, in the last prompt, of the images that the cached call has encoded."""
        self._encoder_inputs = []
        (owner,) = {type(each) for each in self.model.modules() if _owns_encoder(each)}
        encode = owner.get_image_features

        @wraps(encode)
        def record_and_encode(model, pixel_values, *arguments, **options):
            self._encoder_inputs.append(pixel_values)
            return encode(model, pixel_values, *arguments, **options)

        add_probe(monkeypatch, owner, "get_image_features", record_and_encode)

    def make_prompt(self, *parts):
        return make_prompt(self.model, *parts)

    def ask(self, prompt, **options):
        """Compare with the plain model, and require that a hit's images are not encoded."""
        self._encoder_inputs.clear()
        options = {"tolerance": ROUNDING} | TEXT_ONLY | prompt.inputs | options
        answer = ask(self.cached, prompt.tokens, **options)
        *passes, _plain = self._encoder_inputs
        self.encoded = [
            number
            for pixels in passes
            for number, image in enumerate(prompt.images)
            if (pixels == image.first_value).any() and (pixels == image.second_value).any()
        ]
        assert self.encoded == [
            n for n, image in enumerate(prompt.images) if image.end > answer.hit
        ]
        assert not any(image.start < answer.hit < image.end for image in prompt.images)
        return answer


def _owns_encoder(module):
    return hasattr(type(module), "get_image_features") and not hasattr(type(module), "generate")
