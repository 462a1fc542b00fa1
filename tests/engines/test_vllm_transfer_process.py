"""The transfer processes of a whole vLLM engine."""

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, require_engine
from tests.engines.patches import break_transfer_process
from tests.engines.variations import LAYOUTS
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
OPTIONS = LAYOUTS["tensor parallel"] | {
    "worker_extension_cls": "tests.engines.faults.WorkerFaults",
    "disable_log_stats": False,
}


def list_started_processes(llm):
    return [int(pid) for pid in re.findall(r"transfers run in process (\d+)", llm.read_log())]


def has_window(pid):
    with suppress(OSError):
        return "pinfold-window" in Path(f"/proc/{pid}/maps").read_text()
    return False


def hits_after_reset(llm, prompt):
    assert llm.reset("plain")
    return llm.check(prompt) == 512


@SLOW
def test_killed_or_suspended_process_changes_no_token(cluster, model):
    from tests.engines.faults import call_workers

    with start_engine(model, cluster.endpoint, {"recompute_slow_loads": False}, **OPTIONS) as llm:
        faults = [
            (work, fault)
            for work in ("load", "store")
            for fault in (signal.SIGKILL, signal.SIGSTOP)
        ]
        for number, (work, fault) in enumerate(faults):
            prompt = make_prompt(number)
            if work == "load":
                wait_until(lambda p=prompt: hits_after_reset(llm, p), "it hits", wait_s=120)
            victim = llm.run(call_workers, "signal_transfer_process", work, fault, 1)[1]
            assert llm.reset("plain")
            llm.check(prompt)
            assert not has_window(victim), "the transfer ends only once its process is gone"
            wait_until(lambda p=prompt: hits_after_reset(llm, p), "it hits again", wait_s=120)
        assert llm.read_metrics()["chunks", "lost"] >= len(faults)
        assert llm.read_metrics()["tokens", "failed"] >= 2 * 512
        processes = list_started_processes(llm)
        assert sum(map(has_window, processes)) == 2
    assert len(processes) >= 2 + len(faults)
    assert not any(map(has_window, processes))


def test_suspended_process_dies_with_a_killed_engine(unreachable_endpoint, model):
    with start_engine(model, unreachable_endpoint, {"timeout": "10m"}) as llm:
        [process] = list_started_processes(llm)
        assert has_window(process)
        assert "libtorch" not in Path(f"/proc/{process}/maps").read_text()
        os.kill(process, signal.SIGSTOP)
        llm.process.kill()
        llm.process.join()
        wait_until(lambda: not has_window(process), "the transfer process is gone")


@SLOW
@pytest.mark.parametrize("can_start", [True, False], ids=["the option", "a failed start"])
def test_threads_take_over(cluster, model, can_start):
    extra = {"transfer_process": not can_start}
    patches = [] if can_start else [break_transfer_process]
    with start_engine(model, cluster.endpoint, extra, patches=patches) as llm:
        llm.ask(make_prompt(1))
        assert hits_after_reset(llm, make_prompt(1))
        assert not list_started_processes(llm)
        assert ("cannot start the transfer process" in llm.read_log()) != can_start
