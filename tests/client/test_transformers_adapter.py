"""`PrefixCache` with the real transformers and PEFT libraries, on tiny random models."""

import re
from functools import partial
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import pytest
from attrs import evolve

from tests.support.waiting import wait_until

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.architectures import add_probe
from tests.support.cuda_double import IS_REAL

DEVICE = "cuda" if IS_REAL else "cpu"
PROMPT = torch.randint(3, 100, (1, 150), generator=torch.Generator().manual_seed(0)).to(DEVICE)
PIECE_TOKENS = 13
REPEATS = 320
"""The sentences of the README's document. Its test takes fewer, which saves several seconds."""
OPTIONS = {"max_new_tokens": 3, "return_dict_in_generate": True, "output_logits": True}
SIZES = {
    "vocab_size": 100,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "initializer_range": 0.2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}


def make_tiny_model(kind="llama", **config):
    library = import_module("transformers")  # imported late: it takes seconds
    torch.manual_seed(0)
    auto = library.AutoModelForSeq2SeqLM if kind == "t5" else library.AutoModelForCausalLM
    return auto.from_config(library.AutoConfig.for_model(kind, **SIZES | config)).to(DEVICE).eval()


def make_prefix_cache(model, cache, **options):
    return import_module("pinfold.engines.transformers").PrefixCache(model, cache, **options)


@pytest.fixture(autouse=True)
def single_torch_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch):
    """Let the short prompts of all tests take several passes after a hit."""
    monkeypatch.setattr("pinfold.engines.transformers.cached_call.PIECE_TOKENS", PIECE_TOKENS)
    monkeypatch.setattr("pinfold.engines.transformers.attention.QUERY_TOKENS", 7)
    # As for real lengths, `generate` gets fewer tokens of a longer prompt.
    monkeypatch.setattr("pinfold.engines.transformers.cached_call.MASK_ENTRIES_MAX", 100)


@pytest.fixture(name="compact_passes")
def compact_passes_fixture(monkeypatch):
    """Return a list that gets the number of queries of each attention with a compact mask."""
    attention = import_module("pinfold.engines.transformers.attention")
    passes = []

    def record(attend, query, *arguments, **options):
        passes.append(query.shape[-2])
        return attend(query, *arguments, **options)

    for name in "attend_with_shifting_mask", "attend_with_causal_bias":
        monkeypatch.setattr(attention, name, partial(record, getattr(attention, name)))
    return passes


@pytest.fixture(name="cache")
def cache_fixture():
    with pinfold.LocalCache("16MiB") as cache:
        yield cache


def count_hit_tokens(cached, prompt=PROMPT, tolerance=1e-4, **options):
    """Generate once, check that the output equals the plain model's, and return the cached
    tokens.
    """
    torch.manual_seed(1)
    expected = cached.model.generate(input_ids=prompt, **OPTIONS | options)
    torch.manual_seed(1)
    output = cached.generate(input_ids=prompt, **OPTIONS | options)
    assert torch.equal(output.sequences, expected.sequences)
    torch.testing.assert_close(output.logits, expected.logits, atol=tolerance, rtol=0)
    return cached.cached_tokens


def list_engine_warnings(caplog):
    """Leave out that about the installed transformers, because `make gpu` takes the host's."""
    untested = f"transformers {version('transformers')} is untested"
    return [
        record.getMessage()
        for record in caplog.records
        if record.name.startswith("pinfold.engines") and untested not in record.getMessage()
    ]


@pytest.mark.parametrize("kind", ["llama", "gpt2", "qwen3", "bloom"])
def test_longest_cached_prefix_is_loaded(cache, kind, caplog):
    cached = make_prefix_cache(make_tiny_model(kind), cache)
    forked = torch.cat([PROMPT[:, :100], PROMPT[:, :100]], 1)
    prompts = PROMPT, PROMPT, PROMPT[:, :128], PROMPT[:, :10], forked, forked
    assert [count_hit_tokens(cached, prompt) for prompt in prompts] == [0, 128, 127, 0, 64, 192]
    with torch.inference_mode():
        assert count_hit_tokens(cached, do_sample=True, repetition_penalty=1.5) == 128
    assert list_engine_warnings(caplog) == []


@pytest.mark.parametrize(("prompt", "reply", "hit"), [(60, 5, 64), (120, 8, 64), (120, 9, 128)])
def test_next_turn_loads_the_reply(cache, prompt, reply, hit):
    cached = make_prefix_cache(make_tiny_model(), cache)
    chat = cached.generate(PROMPT[:, :prompt], max_new_tokens=reply, suppress_tokens=[0, 2])
    assert count_hit_tokens(cached, torch.cat([chat, PROMPT[:, :6]], 1)) == hit


def test_positional_arguments_are_those_of_the_model(cache):
    cached = make_prefix_cache(make_tiny_model(), cache)
    processors = [lambda _, scores: scores.roll(1)]
    expected = cached.model.generate(PROMPT, None, processors, max_new_tokens=3)
    for hit in 0, 128:
        assert torch.equal(cached.generate(PROMPT, None, processors, max_new_tokens=3), expected)
        assert cached.cached_tokens == hit
    with pytest.raises(TypeError, match="multiple values for argument 'logits_processor'"):
        cached.generate(PROMPT, None, processors, logits_processor=processors)


def test_keys_and_values_of_different_shapes_are_cached(cache):
    model = make_tiny_model("deepseek_v3", num_key_value_heads=4, q_lora_rank=8, kv_lora_rank=8)
    cached = make_prefix_cache(model, cache)
    assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 128]


def test_prefix_hit_computes_only_the_suffix(cache, monkeypatch):
    cached = make_prefix_cache(make_tiny_model(), cache)
    lengths = []
    add_probe(
        monkeypatch,
        torch.nn.Embedding,
        "forward",
        lambda self, ids: lengths.append(ids.shape[1]) or self.weight[ids],
    )
    for _ in range(2):
        cached.generate(PROMPT, max_new_tokens=1)
    assert lengths == [150, PIECE_TOKENS, 21 - PIECE_TOKENS, 1]


@pytest.mark.parametrize("hbm", [0, "1MiB"])
def test_cached_prefix_survives_reopening(tmp_path, hbm):
    for expected in (0, 128):
        with pinfold.LocalCache("4MiB", "16MiB", tmp_path, hbm=hbm, device=DEVICE) as cache:
            assert count_hit_tokens(make_prefix_cache(make_tiny_model(), cache)) == expected


@pytest.mark.processes
def test_cluster_shares_prefixes_and_its_outage_is_a_miss(caplog):
    with LocalCluster(
        ClusterOptions(nodes=("n1", "n2"), stores=(), values={"node.dram": "8MiB"})
    ) as cluster:
        endpoint = cluster.endpoint
        for tenant, expected in (("a", 0), ("a", 128), ("b", 0)):
            with pinfold.connect(endpoint) as cache:
                assert (
                    count_hit_tokens(make_prefix_cache(make_tiny_model(), cache, tenant=tenant))
                    == expected
                )
    with pinfold.connect(endpoint, timeout_ms=100) as cache:
        cached = make_prefix_cache(make_tiny_model(), cache, tenant="a")
        assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 0]
    assert len(list_engine_warnings(caplog)) == 1


def test_chunk_lost_after_the_lookup_is_recomputed(cache, monkeypatch):
    cached = make_prefix_cache(make_tiny_model(), cache)
    lost = cache.put_cache(pinfold.Key("t", "m", "r", pinfold.Layout(), "lost", 1), [b"kv"]).group
    [stale] = cache.locate_chain([lost])
    cache.evict_cache(lost)
    cache.await_gone(lost)
    monkeypatch.setattr(
        cache, "locate_chain", lambda ids, **_: [evolve(stale, group=each) for each in ids]
    )
    assert [
        count_hit_tokens(cached, PROMPT[:, :70]),
        count_hit_tokens(cached),
        count_hit_tokens(cached),
    ] == [0, 64, 128]


def test_changed_weights_cause_a_cache_miss(cache):
    cached = make_prefix_cache(make_tiny_model(), cache)
    weight = cached.model.model.layers[0].self_attn.k_proj.weight
    for change in (
        lambda: None,
        lambda: weight.detach()[0, 1].add_(1),
        lambda: weight.data.mul_(2),
        lambda: weight.data[0, 1].add_(1),
        lambda: (weight.data[0, 1].add_(1), cached.refresh()),
        cached.model.double,
    ):
        change()
        assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 128]
    assert count_hit_tokens(make_prefix_cache(make_tiny_model(rms_norm_eps=0.1), cache)) == 0
    cached = make_prefix_cache(make_tiny_model(), cache)
    assert count_hit_tokens(cached) == 128
    with torch.autocast(DEVICE, torch.bfloat16):
        assert [count_hit_tokens(cached, tolerance=0.1, max_new_tokens=1) for _ in range(2)] == [
            0,
            128,
        ]


def test_each_lora_adapter_has_its_own_prefixes(cache):
    peft = import_module("peft")
    config = peft.LoraConfig(
        task_type="CAUSAL_LM", target_modules=["k_proj", "v_proj"], init_lora_weights=False
    )
    model = peft.get_peft_model(make_tiny_model(), config)
    model.add_adapter("other", config)
    cached = make_prefix_cache(model.eval(), cache)
    for name, expected in (("default", 0), ("other", 0), ("default", 128), ("other", 128)):
        model.set_adapter(name)
        assert count_hit_tokens(cached) == expected
    with model.disable_adapter():
        assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 128]
    model.merge_adapter()
    assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 128]


def ignore_bytes(tensors):
    return [""] * len(tensors)


@pytest.mark.parametrize(
    ("name", "fault", "test"),
    [
        ("SWITCHES", (), test_each_lora_adapter_has_its_own_prefixes),
        ("compute_tensor_checksums", ignore_bytes, test_changed_weights_cause_a_cache_miss),
    ],
)
def test_weight_change_tests_fail_if_fingerprint_omits_a_part(
    cache, monkeypatch, name, fault, test
):
    monkeypatch.setattr(import_module("pinfold.engines.identity.live_weights"), name, fault)
    with pytest.raises(AssertionError):
        test(cache)


@pytest.fixture(name="own_fingerprints")
def own_fingerprints_fixture(tmp_path, monkeypatch):
    """Keep the hashes of real weights out of the user's cache folder."""
    name = "pinfold.engines.identity.fingerprints.find_fingerprint_folder"
    monkeypatch.setattr(name, lambda: tmp_path / "fingerprints")


def read_examples(page, name="HuggingFaceTB/SmolLM2-135M-Instruct"):
    """Return a page's Python examples, with the path of the downloaded model for its name."""
    weights = import_module("huggingface_hub").try_to_load_from_cache(name, "model.safetensors")
    if not isinstance(weights, str):
        pytest.skip(f"needs {name}: make transformers")
    text = (Path(__file__).parents[2] / page).read_text(encoding="utf-8")
    _, *parts = text.replace(name, str(Path(weights).parent)).split("```python\n")
    return [part.partition("```")[0] for part in parts]


@pytest.mark.slow
@pytest.mark.usefixtures("own_fingerprints")
def test_guides_questions_and_chat_hit(tmp_path, monkeypatch, capsys):
    lines = iter(["Is it open at noon? " * 8, "And at ten?", ""])
    questions, stream, chat, _images = read_examples("docs/engines/transformers.md")
    monkeypatch.chdir(tmp_path)
    exec(questions + stream + chat, {"input": lambda _: next(lines)})  # noqa: S102
    output = capsys.readouterr().out
    assert re.findall(r"(\d+) tokens cached", output) == ["0", "128", "128", "128", "192"]
    _, first_reply, *_ = output.splitlines()
    assert output.count(first_reply) == 2, "the stream repeats the first question"


@pytest.mark.slow
@pytest.mark.usefixtures("own_fingerprints")
def test_guides_second_question_about_an_image_hits(tmp_path, monkeypatch, capsys):
    pytest.importorskip("PIL", reason="needs Pillow: make transformers")
    *_, program = read_examples(
        "docs/engines/transformers.md", "HuggingFaceTB/SmolVLM-256M-Instruct"
    )
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(program, names)  # noqa: S102
    first, second = re.findall(r"(\d+) tokens cached: (.*)", capsys.readouterr().out)
    assert (first[0], second[0]) == ("0", "69")
    assert "red" in first[1].lower()
    expected = names["model"].generate(**names["inputs"], max_new_tokens=8)
    assert torch.equal(names["output"], expected)


@pytest.mark.usefixtures("own_fingerprints")
def test_readme_example_hits_on_its_second_run(tmp_path, monkeypatch, capsys):
    program = read_examples("README.md")[0]
    assert f'" * {REPEATS} + "A"' in program, "`benchmarks.transformers_prefix` times this prompt"
    monkeypatch.chdir(tmp_path)
    for _ in range(2):
        exec(program.replace(f"* {REPEATS}", "* 22"), {})  # noqa: S102
    cold, warm = re.findall(r"(\d+) tokens cached, [\d.]+ s: (.*)", capsys.readouterr().out)
    assert (cold[0], warm[0], warm[1]) == ("0", "128", cold[1])


@pytest.mark.parametrize(
    "options",
    [
        {"prompt": torch.cat([PROMPT, 0 * PROMPT], 1)},
        {"synced_gpus": False, "cache_implementation": "dynamic", "prefill_chunk_size": 50},
        {"attention_mask": (PROMPT > 10).long()},
        {"use_cache": False},
        {"prompt": PROMPT * (PROMPT > 10)},
        {"position_ids": 2 * torch.arange(150, device=DEVICE)[None]},
        {"output_hidden_states": True},
        {"cache_implementation": "static"},
        {"prompt_lookup_num_tokens": 2},
    ],
    ids="-".join,
)
def test_unsupported_call_runs_uncached_with_one_warning(cache, options, caplog):
    cached = make_prefix_cache(make_tiny_model(), cache)
    assert [
        count_hit_tokens(cached),
        count_hit_tokens(cached, **options),
        count_hit_tokens(cached, **options),
        count_hit_tokens(cached),
    ] == [0, 0, 0, 128]
    assert len(list_engine_warnings(caplog)) == 1


def make_model_with_forward_hook():
    model = make_tiny_model()
    model.model.layers[0].mlp.register_forward_hook(lambda _module, _inputs, output: output + 1)
    return model


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (
            lambda: make_tiny_model(
                "jamba", attn_layer_period=2, attn_layer_offset=1, use_mamba_kernels=False
            ),
            "model type jamba",
        ),
        (lambda: make_tiny_model("mamba"), "model type mamba"),
        (
            lambda: make_tiny_model("t5", decoder_start_token_id=0, d_ff=8, num_decoder_layers=2),
            "decoder-only",
        ),
        (lambda: make_tiny_model().train(), "training"),
        (
            lambda: make_tiny_model(rope_parameters={"rope_type": "dynamic", "factor": 2.0}),
            "rest of the prompt",
        ),
        (make_model_with_forward_hook, "hooks"),
    ],
)
def test_unsupported_model_runs_uncached_with_one_warning(cache, make, reason, caplog):
    cached = make_prefix_cache(make(), cache)
    assert [count_hit_tokens(cached), count_hit_tokens(cached)] == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert reason in warning


def test_invalid_prefix_cache_arguments_are_refused(cache):
    for model, target, options in (
        ("gpt2", cache, {}),
        (make_tiny_model(), "folder", {}),
        (make_tiny_model(), cache, {"chunk_tokens": 0}),
    ):
        with pytest.raises((TypeError, ValueError), match="must be"):
            make_prefix_cache(model, target, **options)


@pytest.mark.processes
def test_loaded_prompt_hits_while_the_directory_is_down():
    with (
        LocalCluster(ClusterOptions(("n1",), stores=())) as cluster,
        pinfold.connect(cluster.endpoint, timeout_ms=3_000) as cache,
    ):
        cached = make_prefix_cache(make_tiny_model(), cache)
        assert [count_hit_tokens(cached) for _ in range(2)] == [0, 128]
        cluster.kill("directory")
        assert [count_hit_tokens(cached) for _ in range(2)] == [128, 128]


def test_adapter_logs_its_data_path(cache, caplog):
    caplog.set_level("INFO", "pinfold.engines")
    make_prefix_cache(make_tiny_model(), cache)
    wait_until(lambda: "loads from it use" in caplog.text, "the path is logged")
