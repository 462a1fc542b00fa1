"""A random scenario in which vLLM with pinfold must generate what vLLM without a cache does."""

import random
from contextlib import contextmanager, suppress

from attrs import define, field

from pinfold import CallFailed, connect
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import make_kv_transfer_config
from tests.support.processes import wait_until

MODELS = {
    "full": {"family": "Llama", "num_hidden_layers": 3},
    "window": {"family": "Gemma2", "num_hidden_layers": 4},
    "mla": {"family": "DeepseekV2"},
    "recurrent": {"family": "Qwen3Next"},
}
ENGINE_OPTIONS = {
    "mla": {"compilation_config": {"custom_ops": ["none"]}},
    "recurrent": {"dtype": "bfloat16"},
}
BLOCK_FACTOR = {"window": 2, "mla": 2, "recurrent": 2}
"""These need twice the device blocks: they have two KV cache groups, or blocks of half the size."""
MULTIPROCESS = {"distributed_executor_backend": "mp"}
LAYOUTS = {
    "one worker": {},
    "tensor parallel": {"tensor_parallel_size": 2} | MULTIPROCESS,
    "two hosts": {"tensor_parallel_size": 2, "nnodes": 2} | MULTIPROCESS,
    "pipeline": {"pipeline_parallel_size": 2} | MULTIPROCESS,  # unequal stages for "full"
}
TOLERANCE = {"recurrent": 0.25}
"""How far log probabilities may differ, if not 0.002. vLLM's last bits depend on the batch, and
the recurrent model runs only in bfloat16.
"""
NEW_TOKENS = 36
"""More than a block, so that running requests need new blocks and preempt each other."""


class WrongAnswer(AssertionError):
    """The engine's answer differs from that of an engine without a cache."""


def pick_model_family_and_layout(seed):
    """Sixteen consecutive seeds cover every pair."""
    return list(MODELS)[seed % 4], list(LAYOUTS)[(seed + seed // 4) % 4]


@define
class Scenario:
    seed: int
    model: object
    reference: object
    """A running engine with the same model, and without a connector."""
    connector_module: str = "pinfold.engines.vllm"
    counts: dict = field(factory=lambda: {"answers": 0, "cached": 0, "ties": 0, "preemptions": 0})
    _rng: random.Random = field(init=False)
    _family: str = field(init=False)
    _expected: dict = field(factory=dict)

    def run(self, folder):
        """Run two engines, one after the other, on a cluster that loses chunks."""
        rng = self._rng = random.Random(self.seed)
        self._family, layout = pick_model_family_and_layout(self.seed)
        extra = rng.choice([{}, {}, {"blocks_per_chunk": 2}]) | rng.choice(
            [{}, {"cpu_bytes_to_use": 8 << 20}]
        )
        options = LAYOUTS[layout] | ENGINE_OPTIONS.get(self._family, {})
        options["max_num_batched_tokens"] = rng.choice([160, 1_024])
        options["num_gpu_blocks_override"] = rng.choice([40, 400]) * BLOCK_FACTOR.get(
            self._family, 1
        )
        head = make_prompt(self.seed, 1_024)
        prompts = [
            (head[: rng.choice([0, 0, 256, 300])] + make_prompt(rng.random()))[
                : self._draw_prompt_length()
            ]
            for _ in range(6)
        ]
        undisturbed = make_prompt(rng.random(), rng.choice([513, 600, 768]))
        print(f"seed {self.seed}: {self._family}, {layout}, {extra}, {options}")
        nodes = ClusterOptions(("n1", "n2"), folder, {"node.ssd": "0B"}, stores=())
        with LocalCluster(nodes) as cluster, connect(cluster.endpoint) as cache:
            with self._start_engine(cluster, extra, options) as llm:
                for _ in range(4):
                    self._run_batch(llm, cluster, cache, prompts)
                    prompts = rng.sample(prompts, len(prompts))
                wait_until(
                    lambda: self._can_store_new_prompt(llm, cache),
                    "the engine stores again",
                    wait_s=60,
                )
                self._check_answer(undisturbed, llm.ask(undisturbed, tokens=NEW_TOKENS))
            with self._start_engine(cluster, extra, options) as llm:
                answer, chunk_tokens = llm.ask(undisturbed, tokens=NEW_TOKENS), llm.chunk_tokens()
                self._check_answer(undisturbed, answer)
                for prompt in prompts:
                    self._check_answer(prompt, llm.ask(prompt, tokens=NEW_TOKENS))
                self._run_batch(llm, cluster, cache, prompts)
        reusable = (len(undisturbed) - 1) // chunk_tokens * chunk_tokens
        assert answer["cached"] >= reusable > 0, f"{answer['cached']} of {reusable} tokens hit"

    def _draw_prompt_length(self):
        return self._rng.choice([256, 512]) + self._rng.choice([-1, 0, 1, 31, 44, 88])

    @contextmanager
    def _start_engine(self, cluster, extra, options):
        transfer = make_kv_transfer_config(cluster.endpoint, **extra)
        transfer["kv_connector_module_path"] = self.connector_module
        with start_engine(self.model, "", kv_transfer_config=transfer, **options) as llm:
            yield llm
            self.counts["preemptions"] += llm.count_preemptions()

    def _can_store_new_prompt(self, llm, cache):
        before = {line.group for line in cache.list_groups(limit=1_000).groups}
        llm.ask(make_prompt(self._rng.random()), tokens=1)
        is_healthy = all(node.ready for node in cache.status().nodes)
        return (
            is_healthy and {line.group for line in cache.list_groups(limit=1_000).groups} - before
        )

    def _run_batch(self, llm, cluster, cache, prompts):
        """Send some prompts together, and inject one fault at a random step."""
        rng = self._rng
        batch = prompts[: rng.choice([1, 3, 6])]
        if rng.random() < 0.3:  # only the device has these, as after the loss of a node
            for prompt in batch:
                llm.ask(prompt, tokens=1, params={"max_offload_tokens": 0})
        requests = llm.add_requests(batch, NEW_TOKENS)
        answers = llm.run_steps(rng.choice([0, 1, 2, 3, 8]))
        fault = rng.choice(["none", "abort", "evict", "restart"])
        if fault == "abort":
            llm.abort(rng.choice(requests))
        elif fault == "evict":
            for line in cache.list_groups(limit=1_000).groups:
                with suppress(CallFailed):  # it is pinned, or being written
                    if rng.random() < 0.3:
                        cache.evict_cache(line.group)
        elif fault == "restart":
            node = rng.choice(["n1", "n2"])
            cluster.kill(node)
            answers |= llm.run_steps(3)
            cluster.restart(node)
        answers |= llm.run_steps(None)
        assert len(answers) >= len(requests) - (fault == "abort")
        for request, prompt in zip(requests, batch, strict=True):
            if request in answers:
                self._check_answer(prompt, answers[request])

    def _check_answer(self, prompt, answer):
        """Require equal tokens, up to a position where the reference has a numerical tie."""
        if tuple(prompt) not in self._expected:
            expected = self.reference.ask(
                prompt, salt=f"{self.seed}/{len(self._expected)}", tokens=NEW_TOKENS, top=5
            )
            self._expected[tuple(prompt)] = expected
        expected, tolerance = self._expected[tuple(prompt)], TOLERANCE.get(self._family, 0.002)
        assert (expected["cached"], len(answer["tokens"])) == (0, NEW_TOKENS)
        self.counts["answers"] += 1
        self.counts["cached"] += answer["cached"]
        steps = zip(
            answer["tokens"], answer["logprobs"], expected["tokens"], expected["top"], strict=True
        )
        for position, (token, logprob, expected_token, top) in enumerate(steps):
            is_tie = top.get(token, -99) >= top[expected_token] - tolerance
            if not is_tie or abs(logprob - top[token]) > tolerance:
                raise WrongAnswer(
                    f"token {position} after {answer['cached']} cached ones is {token} with "
                    f"{logprob:.4f}, but the reference has {top}"
                )
            if token != expected_token:
                self.counts["ties"] += 1
                return
