"""`pinfold plan` on traces whose hit rates can be counted by hand."""

import json

import pytest

from pinfold.cli.root import run
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.settings.errors import ConfigError
from pinfold.workloads.plan.cache_model import make_group_ids, simulate_prefix_hit_lengths


@pytest.fixture(name="trace")
def trace_file_fixture(tmp_path):
    """The path of a trace in which four prompts are requested round-robin, five times each.

    Each prompt has two full chunks of 256 tokens and a partial one. The trace has one hash per 16
    tokens.
    """
    path = tmp_path / "trace.jsonl"
    prompts = [{"input_length": 760, "hash_ids": [100 + number, *range(47)]} for number in range(4)]
    path.write_text("".join(json.dumps(prompt) + "\n" for prompt in prompts * 5))
    return str(path)


@pytest.mark.parametrize("parallel_from", [1, 1_000])
def test_plan_reports_hit_rate_per_capacity(trace, capsys, monkeypatch, parallel_from):
    monkeypatch.setattr("pinfold.workloads.plan.capacity.PARALLEL_CHUNKS", parallel_from)
    assert run(["plan", trace, "--json", "--capacity", "1GiB", "--capacity", "128MiB"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert (plan["chunks"], plan["working_set_bytes"], plan["unbounded_hit_rate"]) == (
        40,
        256 << 20,
        0.8,
    )
    assert [(row["capacity_chunks"], row["hit_rates"]["lru"]) for row in plan["rows"]] == [
        (4, 0),
        (32, 0.8),
    ]


@pytest.mark.parametrize("model", [["--model", "70b"], ["--token-bytes", "320KiB"]])
def test_plan_prints_table_and_writes_plot(trace, capsys, tmp_path, model):
    page = tmp_path / "plan.html"
    assert run(["plan", trace, *model, "--policy", "fifo", "--report", str(page)]) == 0
    assert capsys.readouterr().out.splitlines()[-1].split() == ["1GiB", "12", "80.0%"]
    assert "fifo: 80.0 % at 1<" in page.read_text()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--chunk-tokens 24", "not a multiple"),
        ("--chunk-tokens 1024", "no prompt fills a chunk"),
        ("--block-tokens 512", "2 blocks of 512 tokens, but hash_ids has 48"),
        ("--policy lruu", "--policy must be one of adaptive, lru"),
        ("--policy no_module:mine", "cannot import it"),
        ("--capacity 1MiB", "at least one chunk (32MiB)"),
    ],
)
def test_plan_rejects_bad_options(trace, capsys, flags, message):
    assert run(["plan", trace, *flags.split()]) == 2
    assert message in capsys.readouterr().err


def test_plan_needs_block_size_if_it_cannot_be_inferred(tmp_path, capsys):
    path = tmp_path / "trace.jsonl"
    path.write_text('{"hash_ids": ["a", "b"]}\n' * 2)
    assert run(["plan", str(path)]) == 2
    assert "pass --block-tokens" in capsys.readouterr().err
    assert run(["plan", str(path), "--block-tokens", "256"]) == 0
    assert "50.0% usable hits" in capsys.readouterr().out


@pytest.fixture(autouse=True)
def forget_custom_policy():
    yield
    for name in [name for name in POLICIES if name.startswith(__name__)]:
        del POLICIES[name]


def evict_newest(candidate, now_ms, weights):
    return (-candidate.last_touch,)


@pytest.mark.parametrize("parallel_from", [1, 1_000])
def test_plan_runs_a_custom_policy(trace, query, monkeypatch, parallel_from):
    """LRU never hits in a cycle that does not fit, while this policy keeps its first prompts."""
    monkeypatch.setattr("pinfold.workloads.plan.capacity.PARALLEL_CHUNKS", parallel_from)
    mine = f"{__name__}:evict_newest"
    plan = query("plan", trace, "--capacity=224MiB", "--run=2", "--policy=lru", "--policy", mine)
    (row,) = plan["rows"]
    assert row["hit_rates"]["lru"] == 0
    assert row["hit_rates"][mine] >= 0.4


def evict_oldest(candidate, now_ms, weights):
    return (candidate.last_touch,)


def test_custom_policy_may_evict_a_parent_before_the_tails_of_other_prompts():
    """The window is built again after each batch, and then has the parents of evicted chunks."""
    prompts = [make_group_ids([(number, chunk) for chunk in range(10)]) for number in range(11)]
    chains = [*prompts, *reversed(prompts)]
    hits = list(simulate_prefix_hit_lengths(chains, 100, f"{__name__}:evict_oldest"))
    assert hits == list(simulate_prefix_hit_lengths(chains, 100, "lru"))
    assert hits[11:18] == [10] * 7


def score_only_the_example(candidate, now_ms, _weights):
    return (candidate.size,) if now_ms <= 2 else None


def test_policy_that_fails_later_is_named():
    chains = [make_group_ids([number]) for number in range(20)]
    with pytest.raises(ConfigError, match="score_only_the_example: it fails: TypeError"):
        list(simulate_prefix_hit_lengths(chains, 10, f"{__name__}:score_only_the_example"))


def test_custom_policy_sees_only_the_least_recently_used_groups():
    """It would evict each new prompt at once, but the newest are outside its window."""
    chains = [make_group_ids([number]) for number in [*range(2_000), *range(1_400, 2_000), 0]]
    hits = list(simulate_prefix_hit_lengths(chains, 1_000, f"{__name__}:evict_newest"))
    assert hits[2_000:] == [1] * 601


@pytest.mark.parametrize(
    ("text", "tokens"), [("abcd", 1_000), ("缓存命中", 3_000), ("a\ud83d", 1_000)]
)
def test_tokens_are_estimated_from_utf8_bytes(save, query, text, tokens):
    assert query("plan", save({"prompt": text * 1_000}))["prompt_tokens"] == tokens
