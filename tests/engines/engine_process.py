"""A whole vLLM engine on the CPU.

`forked.py` imports this module once and forks a process for each engine.
"""

import ctypes
import gc
import multiprocessing
import os
import socket
import time
import traceback
from functools import partial
from itertools import count
from unittest.mock import patch

from tests.engines.newest_on_cpu import IS_NEWEST

# isort: split
import pytest
import vllm.v1.worker.cpu_worker  # noqa: F401  imported before the fork, to save time
from PIL import Image
from vllm import LLM, EngineArgs, PoolingParams, SamplingParams
from vllm.distributed.device_communicators import shm_broadcast
from vllm.lora.request import LoRARequest
from vllm.model_executor.models import registry
from vllm.sampling_params import RequestOutputKind
from vllm.v1.executor import multiproc_executor
from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope
from vllm.v1.request import Request, RequestStatus

from tests.engines.modes import assert_modes, keep_modes_on_cpu
from tests.engines.states_on_cpu import UnfusedStateCopies, allow_steps_of_one_token
from tests.support.waiting import spend_time

FORK = multiprocessing.get_context("fork")
multiproc_executor.get_mp_context = lambda: FORK  # saves importing vLLM in each worker
registry._run_in_subprocess = lambda inspect: inspect()  # and for each new architecture
# Each rank would spin for a second after every message, and the tests have fewer cores than ranks.
shm_broadcast.sched_yield = partial(time.sleep, 0.001)
# An engine collects garbage several times as it starts and stops, which would copy all these pages.
gc.freeze()
gc.unfreeze = lambda: None
SESSION_STEPS_MAX = 20_000
SMALL = {
    "skip_tokenizer_init": True,
    "dtype": "float32",
    "enforce_eager": True,
    "max_model_len": 1_024,
    "block_size": 32,
    "max_num_seqs": 4,
    "max_num_batched_tokens": 1_024,
    "enable_prefix_caching": True,
    "async_scheduling": False,
    "kv_cache_memory_bytes": 64 << 20,
}


def run_headless_vllm_worker_host(model, options):
    """Run the other half of an engine, like `vllm serve --headless`, with its own /dev/shm."""
    libc = ctypes.CDLL(None)
    new_mount_namespace = 0x20000
    recursively_private = 0x44000
    if not libc.unshare(new_mount_namespace):  # needs root; otherwise /dev/shm stays shared
        assert not libc.mount(b"none", b"/", None, recursively_private, None)
        assert not libc.mount(b"none", b"/dev/shm", b"tmpfs", 0, None)
    config = EngineArgs(model, **options, node_rank=1).create_engine_config(headless=True)
    executor = multiproc_executor.MultiprocExecutor(config, monitor_workers=False)
    executor.start_worker_monitor(inline=True)


def make_sampling_params(tokens, params=None, top=0, n=1, **changes):
    defaults = {
        "temperature": 0,
        "max_tokens": tokens,
        "ignore_eos": True,
        "logprobs": top,
        "detokenize": False,
        "extra_args": None if params is None else {"kv_transfer_params": params},
        "output_kind": RequestOutputKind.FINAL_ONLY,
    }
    if n > 1:  # vLLM refuses several greedy samples, but `newest_on_cpu` has no other kind
        changes |= {"n": n, "temperature": 1, "top_k": 0 if IS_NEWEST else 1}
    return SamplingParams(**defaults | changes)


def make_request_arguments(prompt):
    """A dict prompt may have more `arguments` for `add_request`. `kv_hints` names an action."""
    arguments = dict(prompt.get("arguments", {})) if isinstance(prompt, dict) else {}
    if action := arguments.get("kv_hints"):
        hint = KvHintAction("action", action, "1.0", {"lease_id": "lease"})
        arguments["kv_hints"] = KvHintsEnvelope("0.1", "message", [hint])
    return arguments


def make_request(prompt, salt=None):
    """A prompt is a list of tokens, or a dict with `tokens`, and perhaps `image` and `uuid`."""
    prompt = prompt if isinstance(prompt, dict) else {"tokens": prompt}
    request = {"prompt_token_ids": list(prompt["tokens"])} | ({"cache_salt": salt} if salt else {})
    if prompt.get("image"):
        request["multi_modal_data"] = {"image": Image.new("RGB", (32, 32), prompt["image"])}
    if prompt.get("uuid"):
        request["multi_modal_uuids"] = {"image": [prompt["uuid"]]}
    return request


def make_lora_request(prompt, folder=None):
    """A dict prompt names its adapter with `lora`: an ID and a folder."""
    number, folder = (isinstance(prompt, dict) and prompt.get("lora")) or (1, folder)
    return folder and LoRARequest("adapter", number, str(folder))


def describe_output(output):
    if hasattr(output.outputs, "data"):
        return {
            "cached": output.num_cached_tokens,
            "tokens": [],
            "vector": output.outputs.data.tolist(),
        }
    answer, *others = [describe_sample(output, sample) for sample in output.outputs]
    return answer | {"other samples": others} if others else answer


def describe_sample(output, answer):
    top = [{token: each.logprob for token, each in place.items()} for place in answer.logprobs]
    return {
        "cached": output.num_cached_tokens,
        "tokens": list(answer.token_ids),
        "params": output.kv_transfer_params,
        "logprobs": [place[token] for token, place in zip(answer.token_ids, top, strict=True)],
        "top": top,
    }


class Engine:
    """A vLLM engine whose public methods `forked.EngineProxy` calls by name, through a pipe."""

    def start(self, model, **options):
        options = SMALL | options
        keep_modes_on_cpu(is_async=options["async_scheduling"])
        if options.get("nnodes") == 2:
            with socket.create_server(("127.0.0.1", 0)) as free:
                options |= {"master_addr": "127.0.0.1", "master_port": free.getsockname()[1]}
            FORK.Process(target=run_headless_vllm_worker_host, args=(str(model), options)).start()
        if options.get("speculative_config"):
            UnfusedStateCopies().install()
            allow_steps_of_one_token()
        self.llm = LLM(str(model), **options)
        self.core = self.llm.llm_engine.engine_core.engine_core
        assert_modes(self.core, options)
        if options.get("pipeline_parallel_size", 1) > 1:
            # In eager mode on a CPU, nothing else allocates the buffers between the stages.
            self.llm.collective_rpc("execute_dummy_batch")
        self._request_ids = count()
        self._requests = []
        self._pools = options.get("runner") == "pooling"

    def _make_params(self, tokens, params=None, top=0, prompt=None):
        """A dict prompt may have changes to the `sampling` parameters."""
        if self._pools:
            return PoolingParams(task="embed")
        changes = prompt.get("sampling", {}) if isinstance(prompt, dict) else {}
        return make_sampling_params(tokens, params, top, **changes)

    def ask(self, prompt, lora=None, salt=None, params=None, tokens=8, settle=True, top=0):
        """Generate greedily from `prompt`. Return the cached token count and the output."""
        run = partial(self.llm.encode, pooling_task="embed") if self._pools else self.llm.generate
        [output] = run(
            [make_request(prompt, salt)],
            self._make_params(tokens, params, top),
            use_tqdm=False,
            lora_request=make_lora_request(prompt, lora),
        )
        if settle:
            self.settle()
        return describe_output(output)

    def add_requests(self, prompts, tokens, params=None):
        """Add requests without running them, and return their IDs."""
        names = [f"submitted-{next(self._request_ids)}" for _ in prompts]
        for name, prompt in zip(names, prompts, strict=True):
            [request] = self.llm.renderer.render_cmpl([make_request(prompt)])
            self.llm.llm_engine.add_request(
                name,
                request,
                self._make_params(tokens, params, prompt=prompt),
                lora_request=make_lora_request(prompt),
                **make_request_arguments(prompt),
            )
        self._requests += self.core.scheduler.requests.values()
        return names

    def run_steps(self, steps):
        """Run some steps, or with None until all requests have ended. Return the ended ones."""
        answers = {}
        for _ in count() if steps is None else range(steps):
            if not self.llm.llm_engine.has_unfinished_requests():
                break
            outputs = self.llm.llm_engine.step()
            answers |= {output.request_id: describe_output(output) for output in outputs}
            if not self.core.scheduler.running:
                time.sleep(0.002)
        return answers

    def add_aborted_request(self, prompt):
        """Add a request that the engine aborts at once, as a server does with a rejected one."""
        name = f"aborted-{next(self._request_ids)}"
        request = self._make_core_request(name, prompt, 1, abort_immediately=True)
        self.core.add_request(request)

    def _make_core_request(self, name, prompt, tokens, stop_tokens=(), params=None, **arguments):
        sampling = make_sampling_params(tokens, params, stop_token_ids=list(stop_tokens))
        hasher = self.core.request_block_hasher
        return Request(name, list(prompt), sampling, None, block_hasher=hasher, **arguments)

    def add_part(self, session, part, tokens, stop_tokens=(), params=None):
        """Send the engine core what `AsyncLLM.generate` sends for each `StreamingInput`.

        That class would spawn a process and import vLLM again.
        """
        request = self._make_core_request(
            session, part, tokens, stop_tokens, params, resumable=True
        )
        self.core.add_request(request)
        self._requests += self.core.scheduler.requests.values()

    def run_until_a_session_waits(self):
        """Return the tokens of each session that waits for input, or nothing once all have ended.

        They include the last sampled token, which the next part replaces.
        """
        scheduler = self.core.scheduler
        for _ in range(SESSION_STEPS_MAX):
            waiting = {
                name: list(request.all_token_ids)
                for name, request in scheduler.requests.items()
                if request.status == RequestStatus.WAITING_FOR_STREAMING_REQ
            }
            if waiting or not (scheduler.has_requests() or self.core.batch_queue):
                return waiting
            self.llm.llm_engine.step()
            if not scheduler.running:
                time.sleep(0.002)
        raise AssertionError(f"the engine hangs: {self.list_request_states()}")

    def run_core_steps(self, steps):
        """Unlike `run_steps`, also step if only sessions have work."""
        for _ in range(steps):
            self.llm.llm_engine.step()

    def preempt_all(self):
        """Preempt the running requests, and empty vLLM's own cache."""
        assert self.core.scheduler.reset_prefix_cache(reset_running_requests=True)

    def end_session(self, session):
        self.core.add_request(self._make_core_request(session, [0], 1))

    def generate_for_concurrent_prompts(self, prompts, tokens=1):
        names = self.add_requests(prompts, tokens)
        answers = self.run_steps(None)
        return [answers[name] for name in names]

    def generate_batch(self, prompts, step_s):
        """Pass all prompts to one `LLM.generate`. A step that computes takes at least `step_s`."""
        schedule = self.core.scheduler.schedule

        def schedule_and_wait(*args, **kwargs):
            step = schedule(*args, **kwargs)
            spend_time(step_s * bool(step.total_num_scheduled_tokens))
            return step

        with patch.object(self.core.scheduler, "schedule", schedule_and_wait):
            requests = list(map(make_request, prompts))
            outputs = self.llm.generate(requests, self._make_params(1), use_tqdm=False)
        return list(map(describe_output, outputs))

    def abort(self, request):
        self.llm.llm_engine.abort_request([request])

    def finish_aborted_loads(self):
        """vLLM refuses a reset until an aborted request's load and last step have ended."""
        while self.core.scheduler.requests or self.core.batch_queue:
            self.llm.llm_engine.step()
            time.sleep(0.002)

    def ask_with_proposals(self, prompt, **options):
        """Like `ask`, and add the tokens that the draft model proposed in each step."""
        scheduler = self.core.scheduler
        schedule = scheduler.schedule
        proposals = []

        def schedule_and_record(*args, **kwargs):
            step = schedule(*args, **kwargs)
            proposals.extend(map(list, step.scheduled_spec_decode_tokens.values()))
            return step

        with patch.object(scheduler, "schedule", schedule_and_record):
            return self.ask(prompt, **options) | {"proposals": proposals}

    def count_preemptions(self):
        """Count those of the requests passed to `submit`."""
        return sum(request.num_preemptions for request in set(self._requests))

    def chunk_tokens(self):
        return self.core.scheduler.connector.scheduler.config.kv_group_configs[0].tokens_per_chunk

    def read_metrics(self):
        """Return pinfold's counters by name and label. Needs `disable_log_stats=False`."""
        return {
            (metric.name.removeprefix("vllm:pinfold_"), metric.labels["outcome"]): metric.value
            for metric in self.llm.get_metrics()
            if metric.name.startswith("vllm:pinfold_") and "outcome" in metric.labels
        }

    def run(self, function, *args):
        """Call a module-level function in the engine's process, for example to inject a fault."""
        return function(self, *args)

    def check(self, prompt, **options):
        """Return the number of cached tokens, after comparing the output with an uncached run."""
        result = self.ask(prompt, **options)
        computed = self.ask(
            prompt, options.get("lora"), os.urandom(8).hex(), {"max_offload_tokens": 0}
        )
        assert (computed["cached"], computed["tokens"]) == (0, result["tokens"]), (computed, result)
        assert result.get("vector") == pytest.approx(computed.get("vector"), abs=0.002)
        return result["cached"]

    def settle(self):
        """Step the engine until it is idle, because stores progress only while it steps."""
        while self.core.scheduler.has_requests() or self.core.batch_queue:
            self.llm.llm_engine.step()
            time.sleep(0.002)

    def reload_weights(self, weights, reset="connector"):
        """Reload the weights, within or before a reset. Return whether the reset succeeded."""
        call = partial(
            self.llm.collective_rpc, "reload_weights", None, (), {"weights_path": str(weights)}
        )
        return self.reset(reset, call)

    def reset(self, kind, update=lambda: None):
        """Reset in a way of `forked.RESETS`, and run `update` where a trainer would."""
        if kind == "pause":
            # As in `pause_generation`: the core drops its images, so they must be sent again.
            self.llm.renderer.clear_mm_cache()
            self.core.pause_scheduler()
        elif kind == "sleep":
            self.llm.sleep(1)
            self.llm.wake_up(["weights"])
        update()
        if kind == "pause":
            self.core.resume_scheduler()
        elif kind == "sleep":
            self.llm.wake_up(["kv_cache"])
        elif kind is not None:
            return self.llm.reset_prefix_cache(reset_connector=kind == "connector")
        return True

    def resume(self):
        """Pause and resume, without a reset."""
        self.core.pause_scheduler(clear_cache=False)
        self.core.resume_scheduler()

    def count_running_requests(self):
        return len(self.core.scheduler.running)

    def list_request_states(self):
        return [request.status.name for request in self.core.scheduler.requests.values()]

    def start_request(self, prompt):
        """Start a request and leave it running."""
        sampling = SamplingParams(max_tokens=16, ignore_eos=True, detokenize=False)
        self.llm.llm_engine.add_request("running", {"prompt_token_ids": prompt}, sampling)
        while not self.llm.llm_engine.step():
            time.sleep(0.002)

    def stop(self):
        self.core.shutdown()


def serve_engine_calls(pipe):
    engine = Engine()
    while True:
        method, args, kwargs = pipe.recv()
        try:
            pipe.send((getattr(engine, method)(*args, **kwargs), ""))
        except Exception as error:  # noqa: BLE001  # re-raised in the test process
            pipe.send((None, "".join(traceback.format_exception(error))))
