"""An image model for SGLang, which lacks the BLIP-2 of `helpers.make_image_model`."""

import re

from tests.engines.helpers import make_tokenizer

IMAGE_TOKENS = 64
MARKERS = {
    "image_token": "<image_soft_token>",
    "boi_token": "<start_of_image>",
    "eoi_token": "<end_of_image>",
}


def make_gemma3_weights(folder, seed=7):
    """Save a random Gemma 3 with full attention."""
    import torch
    import transformers

    torch.manual_seed(seed)
    shape = {
        "hidden_size": 128,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
    }
    text = {
        "vocab_size": 1_024,
        "num_key_value_heads": 2,
        "head_dim": 64,
        "layer_types": ["full_attention"] * 2,
    }
    config = transformers.Gemma3Config(
        vision_config=shape | {"image_size": 32, "patch_size": 4, "vision_use_head": False},
        text_config=shape | text,
        mm_tokens_per_image=IMAGE_TOKENS,
        image_token_index=1_000,
        boi_token_index=1_001,
        eoi_token_index=1_002,
    )
    model = transformers.Gemma3ForConditionalGeneration(config)
    model.model.multi_modal_projector.mm_input_projection_weight.data.normal_()  # starts as zeros
    model.save_pretrained(folder)
    return folder


def make_gemma3(folder, seed=7):
    """Save the model as it is published: with a processor, and with the older weight names."""
    import transformers
    from safetensors.torch import load, save_file

    file = make_gemma3_weights(folder, seed) / "model.safetensors"
    weights = {
        re.sub(r"vision_tower\.(?!vision_model)", "vision_tower.vision_model.", name): tensor
        for name, tensor in load(file.read_bytes()).items()
    }
    save_file(weights, file)
    make_tokenizer(*MARKERS.values()).save_pretrained(folder)
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(
        folder, extra_special_tokens=MARKERS, pad_token="w0"
    )
    images = transformers.Gemma3ImageProcessor(size={"height": 32, "width": 32})
    processor = transformers.Gemma3Processor(images, tokenizer, image_seq_length=IMAGE_TOKENS)
    processor.save_pretrained(folder)
    return folder
