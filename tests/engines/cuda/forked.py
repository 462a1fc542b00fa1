"""Runs each function of `scenarios.py` in a fork of a process that has imported vLLM."""

import multiprocessing
import os
import signal
import traceback
from contextlib import suppress
from tempfile import NamedTemporaryFile

import pytest

NEEDS_STAND_IN = pytest.mark.skipif(
    not os.environ.get("PINFOLD_CUDA_STAND_IN"), reason="run tests/engines/cuda/run"
)


def _call_scenario(pipe, log, name, args, options):
    from tests.engines.cuda import scenarios

    os.setpgid(0, 0)
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), stream)
    try:
        pipe.send(getattr(scenarios, name)(*args, **options))
    except BaseException:
        traceback.print_exc()
        pipe.send(None)
        raise


def run_scenario(name, *args, **options):
    """Return the scenario's result, and the output of its processes."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.engines.cuda.scenarios"])
    receiver, sender = context.Pipe(duplex=False)
    with receiver, NamedTemporaryFile("r") as output:
        process = context.Process(
            target=_call_scenario, args=(sender, output.name, name, args, options)
        )
        with sender:
            process.start()
        try:
            result = receiver.recv()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
            print(log := output.read())
    assert result is not None, "the scenario failed; see its output"
    return result, log
