"""`PrefixCache` with images, on a tiny random model of each multimodal type."""

import random
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

import pinfold
from pinfold.engines.transformers import cached_call, costs
from pinfold.engines.transformers.transfers import CallTransfers
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    list_engine_warnings,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    IDEFICS,
    IMAGE_TOKEN,
    CallAtToken,
    ask,
    draw_tokens,
    list_architectures,
    make_inputs,
    press_ctrl_c,
)
from tests.support.images import (
    MULTIMODAL,
    ROUNDING,
    TEXT_ONLY,
    Image,
    Viewer,
    build_seeing_model,
    make_prompt,
)

CHUNK = 16
HEAD = draw_tokens(9, seed=0)
FIRST = draw_tokens(7, seed=1)
SECOND = draw_tokens(12, seed=2)
CAT = Image(seed=1)
DOG = Image(seed=2)
KINDS = list_architectures("Idefics3", "Gemma-3-4B", "Qwen3.5", among=MULTIMODAL)
"""Full attention, bidirectional images in a window, and recurrent layers with Qwen's positions."""
MODES = {}, {}, {"do_sample": True, "num_return_sequences": 2}, {"num_beams": 3}


@pytest.fixture(name="view")
def view_fixture(cache, monkeypatch):
    def view(name, chunk_tokens=CHUNK, **settings):
        model = build_seeing_model(name, **settings)
        return Viewer(make_prefix_cache(model, cache, chunk_tokens=chunk_tokens), monkeypatch)

    return view


@pytest.mark.parametrize("name", MULTIMODAL)
def test_second_question_skips_the_encoder(tmp_path, monkeypatch, name, caplog):
    model = build_seeing_model(name)
    hits = []
    for question in FIRST, SECOND:
        with pinfold.LocalCache("16MiB", "64MiB", tmp_path) as cache:
            prompt = make_prompt(model, HEAD, CAT, question)
            hits.append(Viewer(make_prefix_cache(model, cache), monkeypatch).ask(prompt).hit)
    assert hits == [0, prompt.end]
    assert list_engine_warnings(caplog) == []


def list_other_images(viewer):
    """Yield variants of `HEAD, CAT, DOG, FIRST`, each with its number of leading equal images."""
    prompt = viewer.make_prompt(HEAD, CAT, DOG, FIRST)
    kind = viewer.model.config.model_type
    for equal_images in 0, 1:
        pixels = prompt.inputs["pixel_values"].clone()
        value = pixels.view(-1)[equal_images * pixels.numel() // 2]
        value.copy_(value.nextafter(value + 1))
        yield prompt.replace_inputs(pixel_values=pixels), equal_images
    yield viewer.make_prompt(HEAD, DOG, CAT, FIRST), 0
    yield viewer.make_prompt(HEAD, CAT, FIRST), 1
    yield viewer.make_prompt([*HEAD[:-1], 1], CAT, DOG, FIRST), 0
    if kind not in ("llava", "gemma3"):
        turned = viewer.make_prompt(HEAD, CAT, Image(DOG.seed, DOG.width, DOG.height), FIRST)
        assert turned.tokens == prompt.tokens
        assert torch.equal(turned.inputs["pixel_values"], prompt.inputs["pixel_values"])
        yield turned, 1
    if kind.startswith("gemma"):
        (name,) = (name for name in prompt.inputs if "token_type" in name)
        yield prompt.replace_inputs(**{name: 0 * prompt.inputs[name]}), 0
        yield prompt.replace_inputs(**{name: None}), 0


@pytest.mark.parametrize("name", KINDS)
def test_other_pixel_order_or_grid_shares_only_what_precedes_it(view, name):
    viewer = view(name)
    prompt = viewer.make_prompt(HEAD, CAT, DOG, FIRST)
    viewer.ask(viewer.make_prompt(HEAD, CAT, SECOND), reply=1)  # a recurrent state after one image
    viewer.ask(prompt, reply=1)
    for other, equal_images in list_other_images(viewer):
        assert viewer.ask(other, reply=1).hit == equal_images * prompt.images[0].end
    assert ask(viewer.cached, prompt.tokens, tolerance=ROUNDING).hit == 0
    strided = prompt.inputs["pixel_values"].mT.contiguous().mT
    assert viewer.ask(prompt.replace_inputs(pixel_values=strided)).hit == prompt.end


@pytest.mark.parametrize("name", KINDS)
def test_comparison_fails_if_the_key_omits_the_pixels(view, monkeypatch, name):
    monkeypatch.setattr("pinfold.engines.transformers.images._hash_tensor", lambda _: "")
    viewer = view(name)
    viewer.ask(viewer.make_prompt(HEAD, CAT, FIRST))
    with pytest.raises(AssertionError, match="the logits differ"):
        viewer.ask(viewer.make_prompt(HEAD, DOG, FIRST))


def draw_scene(rng):
    """Return the parts of a prompt up to its last image."""
    parts = []
    for _ in range(rng.randint(1, 3)):
        parts.append(draw_tokens(rng.choice([0, 1, rng.randint(2, 40)]), rng.getrandbits(32)))
        parts.append(Image(rng.getrandbits(32), rng.randint(1, 8), rng.randint(1, 8)))
    return parts


def check_drawn_calls(view, monkeypatch, name, seed):
    """Ask about new scenes, and continue or branch their chats. Some loads stop early."""
    rng = random.Random(f"{name} {seed}")
    monkeypatch.setattr(cached_call, "STATE_TOKENS", rng.choice([16, 512]))
    viewer = view(name, chunk_tokens=rng.choice([3, 7, CHUNK, 64]))
    load = CallTransfers.load

    def load_some(self, keys, buffers):
        arriving = rng.randrange(len(keys))
        return load(self, keys[:arriving], buffers[:arriving])

    for _ in range(2):
        scene = draw_scene(rng)
        chat = []
        for turn in range(5):
            kept = rng.choice([len(chat), rng.randint(0, len(chat))])
            text = chat[:kept] + draw_tokens(rng.choice([0, 1, 30]), rng.getrandbits(32))
            prompt = viewer.make_prompt(*scene, text)
            is_damaged = rng.random() < 0.25
            with monkeypatch.context() as patch:
                patch.setattr(CallTransfers, "load", load_some if is_damaged else load)
                answer = viewer.ask(prompt, reply=rng.randint(1, 8), **rng.choice(MODES))
            assert is_damaged or (answer.hit >= prompt.end) == bool(turn)
            chat = answer.tokens[prompt.end + 1 :]


@pytest.mark.parametrize("name", KINDS)
def test_drawn_calls_equal_the_plain_model(view, monkeypatch, name):
    check_drawn_calls(view, monkeypatch, name, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize("name", MULTIMODAL)
def test_more_drawn_calls_equal_the_plain_model(view, monkeypatch, name, seed):
    check_drawn_calls(view, monkeypatch, name, seed)


def check_drawn_conversation(view, name, seed):
    """Each turn adds text and up to two images, to the whole chat or to an earlier turn's."""
    rng = random.Random(f"conversation {name} {seed}")
    viewer = view(name, chunk_tokens=rng.choice([3, 7, CHUNK, 64]))
    chats = [[]]
    for _ in range(5):
        earlier = rng.choice([chats[-1], rng.choice(chats)])
        added = []
        for _ in range(rng.choice([0, 1, 1, 2]) or not earlier):
            added.append(draw_tokens(rng.choice([0, 1, rng.randint(2, 40)]), rng.getrandbits(32)))
            added.append(Image(rng.getrandbits(32), rng.randint(1, 8), rng.randint(2, 8)))
        added.append(draw_tokens(rng.randint(1, 20), rng.getrandbits(32)))
        prompt = viewer.make_prompt(*earlier, *added)
        answer = viewer.ask(prompt, reply=rng.randint(1, 8), **rng.choice(MODES))
        known = sum(isinstance(part, Image) for part in earlier)
        assert viewer.encoded == list(range(known, len(prompt.images)))
        chats.append([*earlier, *added, answer.tokens[len(prompt.tokens) :]])


@pytest.mark.parametrize("name", MULTIMODAL)
def test_conversation_encodes_only_its_new_images(view, name):
    check_drawn_conversation(view, name, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize("name", MULTIMODAL)
def test_more_conversations_encode_only_their_new_images(view, name, seed):
    check_drawn_conversation(view, name, seed)


@pytest.mark.parametrize("name", KINDS)
def test_text_before_the_first_image_hits(view, name):
    viewer = view(name)
    instruction = draw_tokens(3 * CHUNK + 2, seed=5)
    viewer.ask(viewer.make_prompt(instruction, CAT, FIRST))
    assert viewer.ask(viewer.make_prompt(instruction, DOG, FIRST)).hit == 3 * CHUNK
    assert ask(viewer.cached, instruction + FIRST, tolerance=ROUNDING).hit == 3 * CHUNK


def test_added_image_of_one_token_is_not_encoded_alone(view):
    viewer = view("Ministral-3")
    viewer.ask(viewer.make_prompt(HEAD, CAT, FIRST))
    prompt = viewer.make_prompt(HEAD, CAT, FIRST, Image(2, 1, 1), FIRST)
    assert [viewer.ask(prompt).hit for _ in range(2)] == [0, prompt.end]


def test_tiles_in_several_rows_stay_together(view):
    viewer = view("Idefics3")
    viewer.ask(viewer.make_prompt(HEAD, CAT, DOG, FIRST))
    prompt = viewer.make_prompt(HEAD, CAT, DOG, Image(3), Image(4), FIRST)
    rows = {name: each.unflatten(1, (2, 2))[0] for name, each in prompt.inputs.items()}
    assert viewer.ask(prompt.replace_inputs(**rows)).hit == 0
    other = viewer.make_prompt(HEAD, CAT, Image(5), Image(3), Image(4), FIRST)
    rows = {name: each.unflatten(1, (2, 2))[0] for name, each in other.inputs.items()}
    assert [viewer.ask(other.replace_inputs(**rows)).hit for _ in range(2)] == [0, other.end]


def test_larger_image_that_pads_an_earlier_one_keeps_its_hit(view):
    viewer = view("Ministral-3")
    first = viewer.make_prompt(HEAD, CAT, FIRST)
    unpadded = first.inputs["pixel_values"][..., : 8 * CAT.height, : 8 * CAT.width]
    viewer.ask(first.replace_inputs(pixel_values=unpadded))
    assert viewer.ask(viewer.make_prompt(HEAD, CAT, FIRST, Image(2, 8, 8), FIRST)).hit == first.end


@pytest.mark.parametrize("name", ["Idefics3", "Gemma-3-4B"])
def test_images_without_text_between_them_hit_only_together(view, name):
    viewer = view(name)
    viewer.ask(viewer.make_prompt(HEAD, CAT, FIRST))
    prompt = viewer.make_prompt(HEAD, CAT, DOG, FIRST)
    (cat, dog) = prompt.images
    keep = [place for place in range(len(prompt.tokens)) if not cat.end <= place < dog.start]
    tokens = [prompt.tokens[place] for place in keep]
    types = {name: each[:, keep] for name, each in prompt.inputs.items() if "token_type" in name}
    options = prompt.inputs | types | TEXT_ONLY | {"tolerance": ROUNDING}
    hits = [ask(viewer.cached, tokens, **options).hit for _ in range(2)]
    assert hits == [0, prompt.end - (dog.start - cat.end)]


@pytest.mark.parametrize(("name", "chunks"), [("Idefics3", 2), ("Gemma-3-4B", 2), ("Qwen3.5", 1)])
def test_next_turn_loads_the_text_after_the_image(view, name, chunks):
    viewer = view(name)
    prompt = viewer.make_prompt(HEAD, CAT, FIRST, SECOND)
    reply = viewer.ask(prompt, reply=CHUNK).tokens[len(prompt.tokens) :]
    turn = viewer.make_prompt(HEAD, CAT, FIRST, SECOND, reply, FIRST)
    assert viewer.ask(turn).hit == prompt.end + chunks * CHUNK


@pytest.mark.parametrize("name", ["Gemma-3-4B", "Qwen3.5"])
def test_hit_that_ends_within_an_image_ends_before_it(view, cache, monkeypatch, name):
    viewer = view(name, chunk_tokens=4)
    prompt = viewer.make_prompt(HEAD, CAT, FIRST)
    viewer.ask(prompt)
    find_prefix = CallTransfers.find_prefix
    chunks = -(-prompt.end // 4)
    with monkeypatch.context() as patch:
        patch.setattr(
            CallTransfers,
            "find_prefix",
            lambda *arguments, **options: min(find_prefix(*arguments, **options), chunks - 1),
        )
        assert viewer.ask(prompt).hit == len(HEAD) // 4 * 4
    assert viewer.ask(prompt).hit >= prompt.end


@pytest.mark.parametrize("name", ["Idefics3", "Qwen3.5"])
def test_stopped_reply_keeps_its_image(view, name):
    viewer = view(name)
    with pytest.raises(KeyboardInterrupt):
        viewer.ask(viewer.make_prompt(HEAD, CAT, FIRST), streamer=CallAtToken({1: press_ctrl_c}))
    assert viewer.ask(viewer.make_prompt(HEAD, CAT, SECOND)).hit


@pytest.mark.parametrize("name", list_architectures("Qwen3-VL", among=MULTIMODAL))
def test_threads_with_other_images_do_not_interfere(cache, name):
    model = build_seeing_model(name)
    cached = make_prefix_cache(model, cache, chunk_tokens=CHUNK)
    scenes = CAT, Image(3, 6, 2), Image(4, 8, 8), draw_tokens(40, seed=3)
    prompts = [
        make_prompt(model, HEAD, scene, text) for text in (FIRST, SECOND) for scene in scenes
    ]

    def ask_about(prompt):
        return ask(cached, prompt.tokens, tolerance=ROUNDING, **prompt.inputs).hit

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(ask_about, prompts * 2))
    assert all(map(ask_about, prompts[: len(scenes)]))


@pytest.mark.processes
def test_cluster_shares_images_between_clients(monkeypatch):
    model = build_seeing_model("Qwen3.5")
    hits = []
    with LocalCluster(ClusterOptions(("n1", "n2"), stores=())) as cluster:
        for question in FIRST, SECOND:
            with pinfold.connect(cluster.endpoint) as cache:
                viewer = Viewer(make_prefix_cache(model, cache, chunk_tokens=4), monkeypatch)
                prompt = viewer.make_prompt(HEAD, CAT, question)
                hits.append(viewer.ask(prompt).hit)
    assert hits == [0, prompt.end]


def change_weight(model):
    (weight, *_) = (
        each for name, each in model.named_parameters() if "vis" in name and each.ndim > 1
    )
    weight.detach().view(-1)[1] += 1


def change_epsilon(model):
    (norm, *_) = (
        each for name, each in model.named_modules() if "vis" in name and "eps" in vars(each)
    )
    norm.eps = 10.0


def change_attention(model):
    model.set_attn_implementation({"vision_config": "eager"})


@pytest.mark.parametrize("change", [change_weight, change_epsilon, change_attention])
@pytest.mark.parametrize("name", ["LLaVA", "Qwen3-VL"])
def test_changed_encoder_misses(view, name, change):
    viewer = view(name)
    prompt = viewer.make_prompt(HEAD, CAT, FIRST)
    viewer.ask(prompt)
    change(viewer.model)
    assert [viewer.ask(prompt).hit for _ in range(2)] == [0, prompt.end]


def test_each_lora_of_the_encoder_has_its_own_images(cache, monkeypatch):
    peft = import_module("peft")
    config = peft.LoraConfig(target_modules=["qkv"], init_lora_weights=False, task_type="CAUSAL_LM")
    model = peft.get_peft_model(build_seeing_model("Qwen3.5"), config).eval()
    viewer = Viewer(make_prefix_cache(model, cache), monkeypatch)
    prompt = viewer.make_prompt(HEAD, CAT, FIRST)
    assert [viewer.ask(prompt).hit for _ in range(2)] == [0, prompt.end]
    with model.disable_adapter():
        assert [viewer.ask(prompt).hit for _ in range(2)] == [0, prompt.end]


def list_refused_inputs(viewer):
    prompt = viewer.make_prompt(HEAD, CAT, FIRST)
    ones = torch.ones(1, 3, dtype=torch.long)
    for name in "image_grid_thw", "pixel_attention_mask", "image_position_ids":
        if name not in prompt.inputs:  # another family's
            yield prompt.replace_inputs(**{name: ones})
    if not any("token_type" in name for name in prompt.inputs):
        yield prompt.replace_inputs(token_type_ids=0 * torch.tensor([prompt.tokens]))
    two_images = viewer.make_prompt(HEAD, CAT, DOG, FIRST).inputs
    yield prompt._replace(inputs=two_images)
    if "pixel_attention_mask" in two_images:
        yield prompt.replace_inputs(pixel_attention_mask=two_images["pixel_attention_mask"])
    yield prompt._replace(tokens=[*prompt.tokens[:-2], IMAGE_TOKEN, 5])
    yield prompt.replace_inputs(pixel_values=prompt.inputs["pixel_values"].flatten()[:-1])
    yield prompt.replace_inputs(pixel_values=prompt.inputs["pixel_values"].tolist())


@pytest.mark.parametrize("name", KINDS)
def test_input_that_the_model_refuses_raises_beside_a_hit(view, name):
    viewer = view(name)
    prompt = viewer.make_prompt(HEAD, CAT, FIRST)
    viewer.ask(prompt)
    for refused in list_refused_inputs(viewer):
        errors = []
        for generator in viewer.model, viewer.cached:
            with pytest.raises(Exception) as caught:  # noqa: PT011  each family has its own
                generator.generate(
                    **make_inputs(refused.tokens), **refused.inputs, max_new_tokens=1
                )
            errors.append(caught.type)
        assert errors[0] is errors[1]
    assert viewer.ask(prompt).hit == prompt.end


def make_batch(model):
    prompt = make_prompt(model, HEAD, CAT, FIRST)
    return [prompt.tokens] * 2, {
        name: torch.cat([each] * 2) for name, each in prompt.inputs.items()
    }


def make_video(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    video = {
        "pixel_values_videos": inputs["pixel_values"],
        "video_grid_thw": inputs["image_grid_thw"],
        "mm_token_type_ids": 2 * inputs["mm_token_type_ids"],
    }
    return [[291 if token == IMAGE_TOKEN else token for token in tokens]], video


def make_image_and_video(model):
    tokens, inputs, _ = make_prompt(model, HEAD, DOG, FIRST)
    (video_tokens,), video = make_video(model)
    types = torch.cat([video["mm_token_type_ids"], inputs["mm_token_type_ids"]], 1)
    return [video_tokens + tokens], inputs | video | {"mm_token_type_ids": types}


def make_audio(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    return [tokens], inputs | {"input_features": torch.ones(1, 4, 8)}


def make_ending_in_an_image(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT)
    return [tokens[:-1]], inputs


def make_types_beyond_the_image(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    inputs["token_type_ids"][0, len(HEAD) :] = 1
    return [tokens], inputs


def make_no_types(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    del inputs["mm_token_type_ids"]
    return [tokens], inputs


def make_other_feature_layer(model):
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    return [tokens], inputs | {"vision_feature_layer": -1}


def make_own_attention(model):
    library = import_module("transformers")
    library.AttentionInterface.register("copied", library.AttentionInterface()["sdpa"])
    model.set_attn_implementation({"vision_config": "copied"})
    tokens, inputs, _ = make_prompt(model, HEAD, CAT, FIRST)
    return [tokens], inputs


@pytest.mark.parametrize(
    ("name", "make", "reason"),
    [
        ("Qwen3-VL", make_batch, "in a batch"),
        ("Qwen3-VL", make_video, "pixel_values_videos"),
        ("Qwen3-VL", make_image_and_video, "pixel_values_videos"),
        ("Gemma-4", make_audio, "input_features"),
        ("LLaVA", make_ending_in_an_image, "end with text"),
        ("Gemma-3-4B", make_types_beyond_the_image, "token_type_ids does not match"),
        ("Qwen3-VL", make_no_types, "need mm_token_type_ids"),
        ("LLaVA", make_other_feature_layer, "vision_feature_layer"),
        ("LLaVA", make_own_attention, "implementation copied"),
    ],
)
def test_other_call_runs_uncached_with_one_warning(view, name, make, reason, caplog):
    viewer = view(name)
    rows, inputs = make(viewer.model)
    assert [ask(viewer.cached, *rows, **inputs, **TEXT_ONLY).hit for _ in range(2)] == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert reason in warning


def test_image_before_a_long_new_text_is_computed_again(view):
    viewer = view("Idefics3", num_hidden_layers=1)
    short, long = (
        viewer.make_prompt(CAT, draw_tokens(costs.SHORT_TOKENS - 1 + more, seed=more))
        for more in (0, 1)
    )
    hits = [viewer.ask(prompt).hit for prompt in (viewer.make_prompt(CAT), short, long, long)]
    assert hits == [0, short.end, 0, long.end + costs.SHORT_TOKENS]


def test_costly_encoder_makes_the_same_hit_worth_using(view, monkeypatch):
    monkeypatch.setattr(costs, "SHORT_TOKENS", 0)
    hits = []
    for hidden_size in 32, 512:
        monkeypatch.setitem(IDEFICS["vision_config"], "hidden_size", hidden_size)
        viewer = view("Idefics3", num_hidden_layers=1)
        viewer.ask(viewer.make_prompt(CAT))
        prompt = viewer.make_prompt(CAT, draw_tokens(100, seed=0))
        hits.append(viewer.ask(prompt).hit)
    assert hits == [0, prompt.end]


@pytest.mark.parametrize("name", MULTIMODAL)
def test_encoders_allowance_is_below_its_multiplications(name):
    """The test's encoders have six square matrices in a layer, and real ones over ten."""
    model = build_seeing_model(name)
    inputs = make_prompt(model, Image(0, 8, 8)).inputs
    names = [name for name in inputs if "token_type" not in name]
    counter = import_module("torch.utils.flop_counter").FlopCounterMode(display=False)
    with torch.no_grad(), counter:
        model.base_model.get_image_features(**{name: inputs[name] for name in names})
    # The estimate leaves out attention, which only newer releases of torch count on a CPU.
    flops = counter.get_flop_counts()["Global"]
    multiplications = sum(flops[op] for op in flops if "attention" not in str(op)) / 2
    layer_cost = costs.estimate_encoder_cost(model.config, inputs["pixel_values"].numel())
    estimate = (
        layer_cost * model.config.text_config.num_hidden_layers * 6 / costs.MATRICES_PER_LAYER
    )
    has_encoder = model.config.model_type != "gemma4_unified"
    assert has_encoder * multiplications / 5 <= estimate <= multiplications


def test_recurrent_model_has_a_state_before_and_after_its_images(view):
    viewer = view("Qwen3.5")
    instruction = draw_tokens(5 * CHUNK + 2, seed=5)
    image = Image(1, 2, 2)
    prompt = viewer.make_prompt(instruction, image, draw_tokens(4 * CHUNK + 2, seed=6))
    viewer.ask(prompt, reply=1)
    for other, hit in (image, prompt.end), (Image(2, 2, 2), 5 * CHUNK):
        assert viewer.ask(viewer.make_prompt(instruction, other, FIRST), reply=1).hit == hit
