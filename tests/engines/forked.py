"""Starts whole vLLM engines in seconds, by forking a process that has imported vLLM."""

import multiprocessing
import os
import random
import signal
from contextlib import contextmanager, suppress
from tempfile import NamedTemporaryFile
from unittest.mock import patch

from tests.engines.helpers import ALWAYS_LOAD, make_kv_transfer_config
from tests.engines.patches import lengthen_lookup_timeouts, lower_lookup_thresholds

RESETS = ("plain", "connector", "pause", "sleep")
"""The ways in which `Engine.reset` empties vLLM's cache."""


def make_prompt(seed, tokens=600):
    """Return a random prompt, by default of two whole chunks and a remainder."""
    return random.Random(seed).choices(range(3, 1_000), k=tokens)


class EngineProxy:
    """A proxy for the methods of `engine_process.Engine` in a forked process."""

    def __init__(self, process, pipe, output):
        self.process = process
        self._pipe = pipe
        self._output = output

    def read_log(self):
        self._output.seek(0)
        return self._output.read()

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()  # it may not have its group yet
        self.process.join()

    def __getattr__(self, method):
        def call(*args, **kwargs):
            self._pipe.send((method, args, kwargs))
            result, error = self._pipe.recv()
            assert not error, error
            return result

        return call


def _run_engine_process(pipe, log, environment):
    from tests.engines.engine_process import serve_engine_calls

    os.setpgid(0, 0)
    os.environ.update(environment)
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), stream)
    serve_engine_calls(pipe)


@contextmanager
def start_engine(model, endpoint, extra=None, environment=None, patches=(), **options):
    """Run an engine with the documented configuration.

    `extra` holds the connector's options, and `options` holds vLLM's. `patches` are functions
    that first run in the engine's process. With `ALWAYS_LOAD` in `extra`, lookups wait longer too.
    """
    extra = extra or {}
    patches = [lower_lookup_thresholds, *patches]
    if ALWAYS_LOAD.items() <= extra.items():
        patches = [*patches, lengthen_lookup_timeouts]
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "tests.engines.engine_process"])
    parent_end, child_end = context.Pipe()
    with parent_end, NamedTemporaryFile("r") as output:
        process = context.Process(
            target=_run_engine_process, args=(child_end, output.name, environment or {})
        )
        with (
            child_end,
            patch.dict(os.environ, VLLM_ENABLE_V1_MULTIPROCESSING="0", TORCHDYNAMO_DISABLE="1"),
        ):
            del os.environ["VLLM_CPU_KVCACHE_SPACE"]  # it would override kv_cache_memory_bytes
            process.start()
        remote = EngineProxy(process, parent_end, output)
        try:
            for function in patches:
                remote.run(function)
            remote.start(
                model,
                **{"kv_transfer_config": make_kv_transfer_config(endpoint, **extra)} | options,
            )
            yield remote
            if process.is_alive():
                remote.stop()
        finally:
            remote.kill()
            print(remote.read_log())
