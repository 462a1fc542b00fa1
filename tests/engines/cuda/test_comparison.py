"""The verdicts of the example that compares vLLM with and without pinfold, without an engine."""

import json
import subprocess
import sys
from importlib import import_module

import pytest

EXAMPLE = import_module("examples.vllm_shared_cache.__main__")


def make_concurrent(first_token=1, first=-0.5, second=-3.0, cached=0):
    """The model gives the tokens 1 and 2 these log probabilities."""
    top = {"token_id:1": first, "token_id:2": second}
    return [EXAMPLE.Completion(1.0, cached, [first_token], [top])]


def make_samples(
    stored=(1, 2), loaded=(1, 3), cached=512, own_cached=512, checksums=("a", "a"), **concurrent
):
    """Rounding gives the engine without pinfold other tokens from its own cache."""
    single = {
        "computed": [EXAMPLE.Completion(1.0, 0, [1, 2])] * 2,
        "its own cache": [EXAMPLE.Completion(0.1, own_cached, [1, 3])] * 2,
        "computed and stored": [EXAMPLE.Completion(1.0, 0, list(stored))] * 2,
        "pinfold": [EXAMPLE.Completion(0.2, cached, list(loaded))] * 2,
    }
    second = concurrent.get("second", -3.0)
    together = {
        "one at a time": make_concurrent(second=second),
        "computed": make_concurrent(first=-0.55, second=second),
        "computed and stored": make_concurrent(second=second),
        "pinfold": make_concurrent(**{"cached": concurrent.pop("hit", 512)} | concurrent),
    }
    usage = {"pinfold": EXAMPLE.Usage(workers_cpu_s=2.0, elapsed_s=1.0)}
    return single, together, usage, list(map(set, checksums))


@pytest.mark.parametrize(
    ("changes", "is_same_answer", "exit_code"),
    [
        ({}, True, 0),
        ({"stored": (1, 3)}, False, 1),
        ({"loaded": (1, 2)}, False, 1),
        ({"cached": 256}, True, 1),
        ({"cached": 0, "own_cached": 0}, True, 1),
        ({"first": -0.6}, True, 0),
        ({"first": -0.9}, False, 1),
        ({"first_token": 2}, False, 1),
        ({"first_token": 2, "second": -0.51}, True, 0),
        ({"hit": 0}, True, 1),
        ({"checksums": ("a", "b")}, True, 1),
        ({"checksums": ("", "")}, True, 1),
    ],
)
def test_comparison_fails_on_wrong_tokens_or_a_miss(
    monkeypatch, capsys, changes, is_same_answer, exit_code
):
    monkeypatch.setattr(EXAMPLE, "complete_prompts", lambda *_: make_samples(**changes))
    monkeypatch.setattr(EXAMPLE, "version", str)
    monkeypatch.setattr("sys.argv", ["example"])
    assert EXAMPLE.main() == exit_code
    assert ("ANSWERS DIFFER" not in capsys.readouterr().out) == is_same_answer
    monkeypatch.setattr("sys.argv", ["example", "--json"])
    assert EXAMPLE.main() == exit_code
    assert json.loads(capsys.readouterr().out)["same_answer"] == is_same_answer


def test_cpu_time_is_that_of_the_processes_below_the_server():
    worker = (
        "import time\nwhile time.process_time() < 0.2: pass\nprint(time.process_time()); input()"
    )
    parent = ["sh", "-c", '"$@"; true', "sh"]
    command = [*parent, *parent, sys.executable, "-uSc", worker]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        reported_s = float(server.stdout.readline())
        assert EXAMPLE.read_cpu_s_of_descendants(server.pid) == pytest.approx(reported_s, abs=0.1)
        server.communicate(b"\n")


def test_report_hides_values_of_unknown_flags():
    flags = ["--dtype=half", "--api-key", "a", "b", "--block-size", "32", "--hf-token=c"]
    assert EXAMPLE.hide_private_flag_values(flags) == (
        "--dtype half --api-key (hidden) (hidden) --block-size 32 --hf-token (hidden)"
    )
