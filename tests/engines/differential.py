"""A random scenario in which vLLM with pinfold must generate what vLLM without a cache does."""

import random
from contextlib import contextmanager, suppress
from uuid import uuid4

import pytest
from attrs import define, field

from pinfold import CallFailed, connect
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.drafts import MTP, add_mtp_layer, make_eagle
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    EMBEDDINGS,
    IMAGES,
    make_image_model,
    make_kv_transfer_config,
    make_lora,
    make_model,
    make_tokenizer,
)
from tests.engines.patches import use_tcp
from tests.engines.variations import (
    ENGINE_OPTIONS,
    LAYOUTS,
    MODELS,
    MORE_MODELS,
    NGRAM,
    REQUEST_ARGUMENTS,
    Setting,
    Variation,
)
from tests.support.waiting import wait_until

BLOCK_FACTOR = {"window": 2, "mla": 2, "recurrent": 2}
"""These need twice the device blocks: they have two KV cache groups, or blocks of half the size."""
TASK_OPTIONS = {"image": IMAGES, "pooling": EMBEDDINGS, "lora": {"enable_lora": True}}
COLORS = ("red", "green", "blue")
TOLERANCE = {"recurrent": 0.25}
"""How far log probabilities may differ, if not 0.002. vLLM's last bits depend on the batch, and
the recurrent model runs only in bfloat16.
"""
NODE_DRAM = "128MiB"
"""A node allocates all of it at its start, which takes seconds for the default."""
NEW_TOKENS = 36
"""More than a block, so that running requests need new blocks and preempt each other."""
FIRST_PART_MAX = 300
PART_LENGTHS = ((20, 253, FIRST_PART_MAX), (256, 300), (1, 100, 200))
"""The choices for each part of streaming input."""


class WrongAnswer(AssertionError):
    """The engine's answer differs from that of an engine without a cache."""


class References:
    """Random models, and for each a running engine without a connector."""

    def __init__(self, folder, stack):
        self._folder = folder
        self._stack = stack
        self._engines = {}
        # Even without a cache, vLLM on a CPU fails on batches in which only some requests have one.
        self.adapters = [(n, make_lora(folder / f"lora-{n}", n)) for n in (1, 2)]

    def get_model(self, variation, weights):
        name = "image" if variation.task == "image" else variation.model
        folder = self._folder / f"{name}-{weights}"
        seed = 7 if weights == "original" else 8
        if folder.exists():
            return folder
        if name == "image":
            return make_image_model(folder, seed)
        make_tokenizer().save_pretrained(folder)
        make_model(folder, seed, **(MODELS | MORE_MODELS)[name])
        if name.endswith("MTP"):
            add_mtp_layer(folder)
        return folder

    def make_speculative_config(self, variation, setting):
        changes = dict(setting.draft)
        if variation.task == "eagle":
            seed = changes.pop("seed", 3)
            target = self.get_model(variation, "original")
            return make_eagle(self._folder / f"eagle-{seed}", target, seed) | changes
        return {"speculation": NGRAM, "mtp": MTP | changes}.get(variation.task)

    def get_engine(self, variation, weights, setting):
        """The reference has no draft model, which must change no token, except for MTP."""
        options = TASK_OPTIONS.get(variation.task, {}) | ENGINE_OPTIONS.get(variation.family, {})
        if not setting.is_neutral and not setting.draft:
            options |= setting.flags | {"environment": setting.environment}
        if variation.task == "mtp":
            # Even without a cache, MTP moves the recurrent model's log probabilities by 0.4.
            options["speculative_config"] = self.make_speculative_config(variation, setting)
        key = self.get_model(variation, weights), str(options)
        if key not in self._engines:
            started = start_engine(key[0], "", kv_transfer_config=None, **options)
            self._engines[key] = self._stack.enter_context(started)
        return self._engines[key]


@define
class Scenario:
    seed: int
    variation: Variation
    references: References
    patches: tuple = ()
    counts: dict = field(factory=lambda: {"answers": 0, "cached": 0, "ties": 0, "preemptions": 0})
    _rng: random.Random = field(init=False)
    _weights: str = "original"
    """Those of the running engine."""
    _setting: Setting = field(init=False)
    """That of the running engine."""
    _uuids: dict = field(factory=dict)
    _expected: dict = field(factory=dict)

    def run(self, folder):
        """Run two engines, one after the other, on a cluster that loses chunks."""
        rng = self._rng = random.Random(self.seed)
        variation = self.variation
        (first, second) = self.variation.engines
        extra = rng.choice([{}, {}, {"blocks_per_chunk": 2}]) | rng.choice(
            [{}, {"cpu_bytes_to_use": 8 << 20}]
        )
        options = {
            "max_num_batched_tokens": rng.choice([160, 1_024]),
            "num_gpu_blocks_override": rng.choice([40, 400])
            * BLOCK_FACTOR.get(variation.family, 1),
        }
        if variation.argument:  # so that requests preempt each other
            options["num_gpu_blocks_override"] = 40 * BLOCK_FACTOR.get(variation.family, 1)
        head = make_prompt(self.seed, 1_024)
        prompts = [
            self._add_inputs(
                (head[: rng.choice([0, 0, 256, 300])] + make_prompt(rng.random()))[
                    : self._draw_prompt_length()
                ]
            )
            for _ in range(6)
        ]
        undisturbed = {"tokens": make_prompt(rng.random(), rng.choice([513, 600, 768]))}
        print(f"seed {self.seed}: {variation}, {extra}, {options}")
        ssd = "256MiB" if "ssd" in (first.tier, second.tier) else "0B"
        settings = {"node.dram": NODE_DRAM, "node.ssd": ssd}
        nodes = ClusterOptions(("n1", "n2"), folder, settings, stores=())
        with LocalCluster(nodes) as cluster, connect(cluster.endpoint) as cache:
            with self._start_engine(cluster, first, extra, options) as llm:
                for number in range(2 if variation.argument else 4):
                    self._run_batch(llm, cluster, cache, prompts)
                    prompts = rng.sample(prompts, len(prompts))
                    if number < len(variation.resets):
                        self._reset(llm, prompts, *variation.resets[number])
                if self._weights != "original":
                    self._reset(llm, prompts, variation.resets[0][0], "original")
                wait_until(
                    lambda: self._can_store_new_prompt(llm, cache),
                    "the engine stores again",
                    wait_s=60,
                )
                self._ask(llm, undisturbed)
                edges = self._make_edge_prompts(llm.chunk_tokens())
                for prompt in edges:
                    self._ask(llm, prompt)
                sessions = 3 if variation.argument == "resumable" else 0
                texts = [self._stream(llm) for _ in range(sessions)]
            with self._start_engine(cluster, second, extra, options) as llm:
                answer = self._ask(llm, undisturbed)
                chunk_tokens = llm.chunk_tokens()
                streamed = [self._ask(llm, text)["cached"] for text in texts]
                for prompt in edges + prompts:
                    self._ask(llm, prompt)
                self._run_batch(llm, cluster, cache, prompts)
        reusable = (len(undisturbed["tokens"]) - 1) // chunk_tokens * chunk_tokens
        if variation.task in ("eagle", "mtp"):  # vLLM 0.32 recomputes the last chunk of a hit
            reusable -= chunk_tokens
        if variation.is_shared:
            assert answer["cached"] >= reusable > 0, f"{answer['cached']} of {reusable} tokens hit"
        assert not texts or max(streamed) > FIRST_PART_MAX, f"no later part hit: {streamed}"

    def _stream(self, llm):
        """Send a prompt in parts beside another request, and return the session's tokens.

        A part arrives while the session runs, is preempted or waits for input. Several sessions
        could hang even without a cache, because vLLM does not preempt one between its parts.
        """
        rng = self._rng
        llm.add_requests([make_prompt(rng.random())], 2 * NEW_TOKENS)
        for lengths in PART_LENGTHS:
            part = make_prompt(rng.random(), rng.choice(lengths))
            llm.add_part("session", part, rng.choice([1, 3, NEW_TOKENS]))
            llm.run_core_steps(rng.choice([0, 2, 8]))
        tokens = llm.run_until_a_session_waits()["session"]
        llm.end_session("session")
        llm.settle()
        return {"tokens": tokens}

    def _make_edge_prompts(self, chunk_tokens):
        """A wrong recurrent state fades within a few tokens, so these end one token after a hit."""
        count = 3 if self.variation.family == "recurrent" else 0
        return [
            {"tokens": make_prompt(f"{self.seed}/{n}", 2 * chunk_tokens + 1)} for n in range(count)
        ]

    def _draw_prompt_length(self):
        return self._rng.choice([256, 512]) + self._rng.choice([-1, 0, 1, 31, 44, 88])

    def _add_inputs(self, tokens):
        if self.variation.task == "image":
            return {"tokens": tokens, "image": self._rng.choice(COLORS)}
        if self.variation.task == "lora":
            return {"tokens": tokens, "lora": self._rng.choice(self.references.adapters)}
        return {"tokens": tokens}

    def _add_arguments(self, batch):
        choices = REQUEST_ARGUMENTS.get(self.variation.argument)
        if not choices:
            return batch
        first = self._rng.randrange(len(choices))
        return [prompt | choices[n % len(choices)] for n, prompt in enumerate(batch, first)]

    def _name_image(self, prompt):
        """Number the images in the order in which this engine's clients first send them."""
        if not (self.variation.names_images and "image" in prompt):
            return prompt
        return prompt | {"uuid": self._uuids.setdefault(prompt["image"], f"id-{len(self._uuids)}")}

    @contextmanager
    def _start_engine(self, cluster, engine, extra, options):
        from tests.engines.newest_on_cpu import IS_NEWEST

        variation = self.variation
        self._uuids = {}
        extra = extra | variation.extra | {"tier": engine.tier}
        transfer = make_kv_transfer_config(cluster.endpoint, **extra)
        options = options | LAYOUTS[engine.layout] | engine.flags | {"kv_transfer_config": transfer}
        options |= TASK_OPTIONS.get(variation.task, {}) | ENGINE_OPTIONS.get(variation.family, {})
        if engine.layout == "pipeline" and not IS_NEWEST:
            options["async_scheduling"] = False  # the CPU runner of vLLM 0.32 refuses it
        self._setting = engine.setting
        options |= engine.setting.flags | {"environment": engine.setting.environment}
        if draft := self.references.make_speculative_config(variation, engine.setting):
            options["speculative_config"] = draft
        patches = (*self.patches, use_tcp) if engine.uses_tcp else self.patches
        model = self.references.get_model(variation, "original")
        with start_engine(model, "", patches=patches, **options) as llm:
            yield llm
            self.counts["preemptions"] += llm.count_preemptions()

    def _ask(self, llm, prompt):
        answer = llm.ask(self._name_image(prompt), tokens=NEW_TOKENS)
        self._check_answer(prompt, answer)
        return answer

    def _reset(self, llm, prompts, kind, weights):
        """Reset the engine, perhaps with other weights, and ask for a prompt that may be cached."""
        llm.finish_aborted_loads()
        if weights is None:
            assert llm.reset(kind)
        else:
            assert llm.reload_weights(self.references.get_model(self.variation, weights), kind)
            self._weights = weights
        self._ask(llm, prompts[-1])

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
        if self.variation.argument:
            batch = prompts
        if rng.random() < 0.3:  # only the device has these, as after the loss of a node
            for prompt in batch:
                llm.ask(self._name_image(prompt), tokens=1, params={"max_offload_tokens": 0})
        sent = self._add_arguments(list(map(self._name_image, batch)))
        requests, answers = self._send_batch(llm, sent)
        answers |= llm.run_steps(rng.choice([0, 1, 2, 3, 8]))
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
                for sample in (answers[request], *answers[request].get("other samples", ())):
                    self._check_answer(prompt, sample)

    def _send_batch(self, llm, batch):
        """Return the requests, and the answers so far. Those with arguments meet running ones."""
        if not self.variation.argument:
            return llm.add_requests(batch, NEW_TOKENS), {}
        requests = []
        answers = {}
        for prompt in batch:
            if self.variation.argument == "abort_immediately":
                llm.add_aborted_request(prompt["tokens"])
            requests += llm.add_requests([prompt], NEW_TOKENS)
            answers |= llm.run_steps(3)
        return requests, answers

    def _check_answer(self, prompt, answer):
        """Require equal tokens, up to a position where the reference has a numerical tie."""
        if (key := (self._weights, str(prompt), self._setting.is_neutral)) not in self._expected:
            reference = self.references.get_engine(self.variation, self._weights, self._setting)
            self._expected[key] = reference.ask(prompt, salt=uuid4().hex, tokens=NEW_TOKENS, top=5)
        expected = self._expected[key]
        tolerance = TOLERANCE.get(self.variation.family, 0.002)
        assert expected["cached"] == 0
        self.counts["answers"] += 1
        self.counts["cached"] += answer["cached"]
        if self.variation.task == "pooling":
            if answer["vector"] != pytest.approx(expected["vector"], abs=tolerance):
                raise WrongAnswer(f"the embedding differs after {answer['cached']} cached tokens")
            return
        assert len(answer["tokens"]) == NEW_TOKENS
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
