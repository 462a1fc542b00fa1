"""The verdicts of `make gpu`, what it does after a failure, and its rehearsal on a CPU."""

import json
import os
import subprocess
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.gpu.__main__ import list_jobs
from benchmarks.gpu.engine import Engine, Reply
from benchmarks.gpu.hits import Trial, check_outputs
from benchmarks.gpu.isolation import Job, run_isolated
from benchmarks.gpu.plan import FULL, Cache, Device, Plan
from benchmarks.gpu.report import CheckError, Report
from benchmarks.gpu.servers import DIRECT_LOADS, check_load_path
from tests.engines.cuda.rehearsal import rehearse
from tests.engines.helpers import ROOT, SLOW

MODULE = "tests.engines.cuda.test_make_gpu"
LENGTH = 512
FALLBACK = "pinfold: loads go through host memory, because Triton is missing"


@pytest.fixture(name="plan")
def plan_fixture(tmp_path):
    return Plan(Device.GPU, FULL, (), tmp_path, tmp_path)


@pytest.fixture(name="report")
def report_fixture(tmp_path):
    report = Report(tmp_path)
    report.clear()
    return report


def make_reply(word="w1", logprob=None, cached=LENGTH):
    return Reply(0.1, cached, [word], [] if logprob is None else [{word: logprob}])


def make_trial(hits, checked):
    return Trial(LENGTH, [], [], [make_reply()], make_reply(logprob=-1.0), hits, checked)


@pytest.mark.parametrize(
    ("hits", "checked", "problem"),
    [
        ([make_reply()], make_reply(logprob=-1.001), "differ"),
        ([make_reply(), make_reply("w2")], make_reply(logprob=-1.0), "differ"),
        ([make_reply(cached=0), make_reply("w2")], make_reply(cached=0), "differ"),
        ([make_reply(cached=0)], make_reply(logprob=-1.0, cached=0), "no hit was loaded"),
    ],
)
def test_wrong_or_missing_hits_fail(hits, checked, problem):
    with pytest.raises(CheckError, match=problem):
        check_outputs([make_trial(hits, checked)])


def test_only_hits_of_the_first_computation_are_compared():
    recomputed = [make_reply("w2", cached=0), make_reply("w2", cached=256), make_reply("w2")]
    trial = make_trial([make_reply(), *recomputed], make_reply(logprob=-1.0))
    assert trial.compare_loaded_outputs() == [True, True]


@pytest.mark.parametrize(
    ("cache", "device", "log", "exit_code"),
    [
        (Cache.SHARED_MEMORY, Device.GPU, DIRECT_LOADS, 0),
        (Cache.SHARED_MEMORY, Device.GPU, FALLBACK, 1),
        (Cache.SHARED_MEMORY, Device.GPU, f"{DIRECT_LOADS}\n{FALLBACK}", 1),
        (Cache.SHARED_MEMORY, Device.GPU, "", 1),
        (Cache.SHARED_MEMORY, Device.CPU, FALLBACK, 0),
        (Cache.SSD, Device.GPU, FALLBACK, 0),
        (Cache.TCP, Device.GPU, DIRECT_LOADS, 1),
    ],
)
def test_load_on_another_path_fails(plan, report, cache, device, log, exit_code):
    engine = Engine("engine", cache, port=0, log=plan.out / "log", cluster=None, patience=1)
    engine.log.write_text(log)
    check_load_path(plan._replace(device=device), report, engine)
    assert report.finish("") == exit_code


def test_block_checker_finds_each_wrong_block(tmp_path):
    torch = pytest.importorskip("torch")
    from benchmarks.gpu.block_checks import BlockChecker

    def transfer(chunk, first, *block_ids):
        piece = SimpleNamespace(group=0, first=first, block_ids=block_ids)
        return SimpleNamespace(chunks=[chunk], pieces=[piece])

    layers = [torch.randn(8, 4, 2, 16).bfloat16().transpose(1, 2) for _ in range(2)]
    checker = BlockChecker([layers], tmp_path / "tally")
    checker.record_store(transfer(b"a", 0, 0, 1))
    checker.record_store(transfer(b"a", 0, 2, 3))
    checker.check_load(transfer(b"a", 0, 0, 3))  # one block of each version
    checker.check_load(transfer(b"a", 1, 1))  # from the middle of the chunk
    checker.check_load(transfer(b"a", 0, 1, 0))  # both at the wrong position
    checker.check_load(transfer(b"b", 0, 0))  # never stored
    checker.plant_wrong_byte(transfer(b"a", 0, 0, 1))
    checker.check_load(transfer(b"a", 0, 0, 1))
    checker.close()
    tally = json.loads((tmp_path / "tally").read_text())
    assert tally == {"pending": 0, "compared": 8, "wrong": 4}


def test_parts_run_in_order_and_share_a_checkpoint(plan):
    parts = ["documents", "client", "hits"]
    assert [job.name for job in list_jobs(plan, parts, 1)] == ["checkpoints", *parts]
    (plan.checkpoints / FULL.large_shape).mkdir()
    assert [job.name for job in list_jobs(plan, parts, 1)] == parts


def leave_process_and_die(plan, report):
    with report.step("first"):
        raise ValueError("bad")
    orphan = subprocess.Popen(["sleep", "600"], process_group=0)
    report.add("part", "orphan", {"pid": orphan.pid})
    os._exit(3)


def test_part_keeps_its_results_and_leaves_no_process(plan, report):
    run_isolated(plan, Job("part", f"{MODULE}:leave_process_and_die", 100))
    assert report.finish("") == 1
    summary = json.loads((plan.out / "figures.json").read_text())
    assert summary["problems"] == ["first: ValueError('bad')", "part: its process exited with 3"]
    command = Path(f"/proc/{summary['parts']['part']['orphan']['pid']}/cmdline")
    assert not command.exists() or not command.read_bytes()


def hang(plan, report):
    subprocess.run(["sleep", "600"], check=True)


def test_hung_part_fails_at_its_timeout(plan, report, capsys):
    run_isolated(plan, Job("part", f"{MODULE}:hang", 1))
    assert report.finish("") == 1
    assert "part: not finished after 1 s" in capsys.readouterr().out


def run_script(folder, **programs):
    for name, text in programs.items():
        program = folder / name.replace("_", "-")
        program.write_text(f"#!/bin/sh\n{text}\n")
        program.chmod(0o755)
    environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHON": "python"}
    command = [ROOT / "tests/engines/cuda/run_on_gpu", "hits"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def test_make_gpu_stops_before_using_python_if_there_is_no_gpu(tmp_path):
    result = run_script(tmp_path, nvidia_smi="echo No devices were found; exit 6", python="false")
    assert result.returncode == 1
    assert "finds no GPU" in result.stderr


def test_make_gpu_installs_nothing_if_python_has_everything(tmp_path):
    result = run_script(tmp_path, nvidia_smi="echo 580.1", python='[ "$1" = -c ] || echo "$@"')
    assert result.stdout == "-m benchmarks.gpu hits\n"


@SLOW
@pytest.mark.skipif(
    not find_spec("vllm") or "PINFOLD_CUDA_STAND_IN" in os.environ, reason="run tests/engines/run"
)
def test_rehearsal_on_a_cpu_compares_outputs_and_blocks(tmp_path):
    parts = rehearse(tmp_path, "hits", "exact", "--device=cpu")
    for cache in "pinfold", "tcp", "ssd":
        assert parts["hits"][f"{cache} 1024"]["compared"] == "logprobs"
    for shape in "tiny-llama", "tiny-gemma":
        assert parts["exact"][f"{shape} planted byte"]["wrong_blocks"] == 1
