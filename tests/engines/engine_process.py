"""A whole vLLM engine on the CPU.

`forked.py` imports this module once and forks a process for each engine.
"""

import os
import time
import traceback

import vllm.v1.worker.cpu_worker  # noqa: F401  imported before the fork, to save time
from vllm import LLM, SamplingParams
from vllm.lora.request import LoRARequest

SMALL = {
    "skip_tokenizer_init": True,
    "dtype": "float32",
    "enforce_eager": True,
    "max_model_len": 1_024,
    "block_size": 32,
    "max_num_seqs": 4,
    "max_num_batched_tokens": 1_024,
    "enable_prefix_caching": True,
    "kv_cache_memory_bytes": 64 << 20,
}


class Engine:
    """A vLLM engine whose public methods `forked.Remote` calls by name, through a pipe."""

    def start(self, model, **options):
        self.llm = LLM(str(model), **SMALL | options)
        self.core = self.llm.llm_engine.engine_core.engine_core

    def warm_up(self):
        """Allocate the buffers between pipeline stages, which vLLM omits in eager mode on a CPU."""
        self.llm.collective_rpc("execute_dummy_batch")

    def ask(self, prompt, lora=None, salt=None, params=None, tokens=8, settle=True):
        """Generate greedily from `prompt`. Return the cached token count and the output."""
        extra = params and {"kv_transfer_params": params}
        sampling = SamplingParams(
            temperature=0,
            max_tokens=tokens,
            ignore_eos=True,
            logprobs=0,
            detokenize=False,
            extra_args=extra,
        )
        request = {"prompt_token_ids": prompt} | ({"cache_salt": salt} if salt else {})
        [output] = self.llm.generate(
            [request],
            sampling,
            use_tqdm=False,
            lora_request=lora and LoRARequest("adapter", 1, str(lora)),
        )
        if settle:
            self.settle()
        return {
            "cached": output.num_cached_tokens,
            "tokens": list(output.outputs[0].token_ids),
            "params": output.kv_transfer_params,
            "logprobs": [
                next(iter(position.values())).logprob for position in output.outputs[0].logprobs
            ],
        }

    def check(self, prompt, **options):
        """Return the number of cached tokens, after comparing the output with an uncached run."""
        result = self.ask(prompt, **options)
        computed = self.ask(
            prompt, options.get("lora"), os.urandom(8).hex(), {"max_offload_tokens": 0}
        )
        assert (computed["cached"], computed["tokens"]) == (0, result["tokens"]), (computed, result)
        return result["cached"]

    def settle(self):
        """Step the engine until it is idle, because stores progress only while it steps."""
        while self.core.scheduler.has_requests():
            self.llm.llm_engine.step()
            time.sleep(0.002)

    def update(self, weights):
        """Reload the weights and reset the caches. Return whether the reset succeeded."""
        self.llm.collective_rpc("reload_weights", kwargs={"weights_path": str(weights)})
        return self.llm.reset_prefix_cache(reset_connector=True)

    def begin(self, prompt):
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
