"""An image model for SGLang, which lacks the BLIP-2 of `helpers.make_image_model`."""

from tests.engines.helpers import make_tokenizer


def make_pixtral_weights(folder, seed=7):
    """Save a random Pixtral. An image has 64 patches."""
    import torch
    import transformers

    torch.manual_seed(seed)
    shape = {
        "hidden_size": 128,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "head_dim": 64,
        "initializer_range": 0.2,
    }
    config = transformers.LlavaConfig(
        vision_config=shape | {"model_type": "pixtral", "image_size": 32, "patch_size": 4},
        text_config=shape | {"model_type": "llama", "vocab_size": 1_003},
        image_token_index=1_000,
        vision_feature_layer=-1,
        vision_feature_select_strategy="full",
    )
    transformers.LlavaForConditionalGeneration(config).save_pretrained(folder)
    return folder


def make_pixtral(folder, seed=7):
    """Also save the processor, which needs Pillow."""
    import transformers

    make_pixtral_weights(folder, seed)
    markers = ["[IMG]", "[IMG_BREAK]", "[IMG_END]"]
    tokenizer = make_tokenizer(*markers)
    tokenizer.add_special_tokens({"additional_special_tokens": markers, "pad_token": "w0"})
    images = transformers.PixtralImageProcessor(size={"longest_edge": 32}, patch_size=4)
    transformers.PixtralProcessor(images, tokenizer, patch_size=4).save_pretrained(folder)
    return folder
