"""One interface to the real engines behind the four adapters."""

import json
import os
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import count
from subprocess import STDOUT

import pytest

from pinfold import connect
from tests.engines import test_sglang_engine
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import IMAGES, make_image_model
from tests.engines.patches import let_trainer_write_to_sglang, register_kernels_early
from tests.engines.safety.image_model import IMAGE_TOKENS, make_gemma3, make_gemma3_weights
from tests.engines.test_lmcache_engine import (
    CHUNK_TOKENS,
    LMCacheServer,
    read_vllm_command_from_docs,
)
from tests.support.waiting import wait_until

ALL = 512
"""The tokens in a prompt's complete chunks, with every adapter."""
PROMPTS = (make_prompt(seed, ALL + 4) for seed in count())
REVISIONS = count()


def are_equal(answer, other):
    is_close = answer["logprobs"] == pytest.approx(other["logprobs"], abs=0.002)
    return answer["tokens"] == other["tokens"] and is_close


def count_shared_tokens(one, other, **inputs):
    """Return the tokens that each engine loads of a new prompt of the other."""
    first = next(PROMPTS)
    second = next(PROMPTS)
    one.ask(first, **inputs)
    other.ask(second, **inputs)
    return other.check(first, **inputs), one.check(second, **inputs)


def make_image(color):
    from PIL import Image

    return Image.new("RGB", (32, 32), color)


class Driver:
    """An engine.

    `start_pair` starts two that share: with the LoRA adapter in the folder `lora`, or with None,
    for the model of `make_image_model`. `ask` generates, and returns when the prompt is stored.
    """

    unseen = ()
    """The changes that the adapter cannot see, in the words of its warning."""
    shares_images = True
    make_image_model = staticmethod(make_image_model)

    def compute(self, prompt, **inputs):
        """Generate without any cache."""
        answer = self.ask(prompt, **inputs | {"salt": os.urandom(8).hex()})
        assert answer["cached"] == 0
        return answer

    def check(self, prompt, **inputs):
        """Return the number of cached tokens, after comparing the output with an uncached one."""
        answer = self.ask(prompt, **inputs)
        computed = self.compute(prompt, **inputs)
        assert are_equal(answer, computed), (answer, computed)
        return answer["cached"]

    def restore_weights(self, model):
        """Load the weights of the start, and share again."""
        self.update_weights(model)


class Vllm(Driver):
    def __init__(self, engine, lora):
        self.engine = engine
        self.lora = lora
        self._lora_id = 1

    @classmethod
    @contextmanager
    def start_pair(cls, model, endpoint, folder, lora):
        options = {"enable_lora": True} if lora else IMAGES
        with (
            start_engine(model, endpoint, **options) as one,
            start_engine(model, endpoint, **options) as other,
        ):
            yield cls(one, lora), cls(other, lora)

    def ask(self, prompt, salt=None, with_lora=False, image=None):
        lora = (self._lora_id, self.lora) if with_lora else None
        return self.engine.ask({"tokens": prompt, "image": image, "lora": lora}, salt=salt)

    def update_weights(self, model):
        assert self.engine.reload_weights(model, "plain")

    def reload_lora(self):
        self._lora_id += 1


class LMCache(Vllm):
    """vLLM with an LMCache server of its own, so that the pair shares only through pinfold."""

    def __init__(self, engine, lora, server, startup_log):
        super().__init__(engine, lora)
        self._server = server
        self.startup_log = startup_log

    @classmethod
    @contextmanager
    def start_pair(cls, model, endpoint, folder, lora):
        options = {"enable_lora": True} if lora else IMAGES

        def start(log):
            output = stack.enter_context(log.open("w"))
            server = stack.enter_context(
                LMCacheServer().run(endpoint, stdout=output, stderr=STDOUT)
            )
            assert server.count_chunks("stored") == 0  # waits until the server is up
            config = json.loads(read_vllm_command_from_docs(model, server.port)[-1])
            engine = stack.enter_context(
                start_engine(
                    model,
                    endpoint,
                    patches=[register_kernels_early],
                    kv_transfer_config=config,
                    **options,
                )
            )
            return cls(engine, lora, server, log.read_text())

        with ExitStack() as stack:
            yield start(folder / "one.log"), start(folder / "other.log")

    def ask(self, prompt, **inputs):
        stored = self._server.count_chunks("stored")
        answer = super().ask(prompt, **inputs)
        stored += (len(prompt) - answer["cached"]) // CHUNK_TOKENS
        wait_until(lambda: self._server.count_chunks("stored") >= stored, "the prompt is stored")
        return answer

    def reload_lora(self):
        """Until a reset, the adapter would bypass LMCache, and `ask` would wait for its store."""
        super().reload_lora()
        assert self.engine.reset("plain")


class SGLang(Driver):
    make_image_model = staticmethod(make_gemma3)

    def __init__(self, engine, lora, options):
        self.engine = engine
        self.lora = lora
        self.options = options
        self.startup_log = engine.read_log()

    @classmethod
    @contextmanager
    def start_pair(cls, model, endpoint, folder, lora, *more_flags, has_file=True):
        flags = [*test_sglang_engine.CPU_FLAGS, *more_flags]
        if lora:
            flags += [f"--lora-paths=adapter={lora}", "--lora-backend=torch_native"]
        else:
            flags.remove("--skip-tokenizer-init")
            flags.append("--enable-multimodal")
        files = folder / "one.revision", folder / "other.revision"
        extras = [{"endpoint": endpoint, "model": "policy", "revision_file": str(f)} for f in files]
        if not has_file:
            extras = [{"endpoint": endpoint}] * 2
        patches = dict.fromkeys(range(2), let_trainer_write_to_sglang)
        started = test_sglang_engine.start_engines(model, endpoint, folder, flags, extras, patches)
        with started as engines:
            pair = [cls(each, lora, extra) for each, extra in zip(engines, extras, strict=True)]
            for server in pair:
                server.pair = pair
            yield pair

    def ask(self, prompt, salt=None, with_lora=False, image=None, **more):
        request = {"input_ids": prompt}
        if image:
            words = " ".join(f"w{token}" for token in prompt)
            request = {"prompt": f"<start_of_image> {words}", "image_data": make_image(image)}
        lora = "adapter" if with_lora else None
        answer = self.engine.ask(**request, **more, cache_salt=salt, lora_path=lora)
        self.flush()
        return answer

    def flush(self):
        """Wait for the stores, and empty SGLang's own caches."""
        assert self.engine.post("flush_cache", timeout_s=120)

    def name_weights(self, revision):
        with open(self.options["revision_file"], "w") as file:
            file.write(revision)
        assert self.engine.post("clear_hicache_storage")

    def update_weights(self, model):
        assert self.engine.call("update_weights_from_disk", str(model))

    def restore_weights(self, model):
        """With a partial checksum, a name serves only one update, so the peer is updated too."""
        revision = f"initial-{next(REVISIONS)}"
        for server in self.pair:
            server.flush()
            server.update_weights(model)
            server.name_weights(revision)

    def reload_lora(self):
        assert self.engine.call("unload_lora_adapter", "adapter")
        assert self.engine.call("load_lora_adapter", "adapter", str(self.lora))


class Transformers(Driver):
    """transformers has no cache salt, so a tenant takes its place."""

    shares_images = False
    make_image_model = staticmethod(make_gemma3_weights)

    def __init__(self, model, cache, lora):
        import transformers

        self.lora = lora
        self._cache = cache
        self._prefix_caches = {}
        if lora:
            from peft import LoraConfig, PeftModel

            base = transformers.AutoModelForCausalLM.from_pretrained(model)
            self._parameters = dict(base.named_parameters())  # before PEFT renames them
            config = LoraConfig.from_pretrained(lora)
            config.layers_to_transform = [0]  # or the other layer would get random weights
            self._model = PeftModel.from_pretrained(base, lora, config=config)
        else:
            self._model = transformers.Gemma3ForConditionalGeneration.from_pretrained(model)

    @classmethod
    @contextmanager
    def start_pair(cls, model, endpoint, folder, lora):
        with connect(endpoint) as cache:
            yield cls(model, cache, lora), cls(model, cache, lora)

    def ask(self, prompt, salt=None, **inputs):
        from pinfold.engines.transformers import PrefixCache

        tenant = salt or "default"
        if tenant not in self._prefix_caches:
            self._prefix_caches[tenant] = PrefixCache(self._model, self._cache, tenant=tenant)
        cached = self._prefix_caches[tenant]
        return self._generate(cached, prompt, **inputs) | {"cached": cached.cached_tokens}

    def compute(self, prompt, salt=None, **inputs):
        return self._generate(self._model, prompt, **inputs)

    def _generate(self, generator, prompt, with_lora=False, image=None):
        import torch

        options = {"max_new_tokens": 8, "return_dict_in_generate": True, "output_logits": True}
        if image:
            prompt = [self._model.config.image_token_index] * IMAGE_TOKENS + prompt
            options["pixel_values"] = torch.zeros(1, 3, 32, 32)
            options["pixel_values"][0, ["red", "green", "blue"].index(image)] = 1
        with self._model.disable_adapter() if self.lora and not with_lora else nullcontext():
            output = generator.generate(input_ids=torch.tensor([prompt]), **options)
        best = torch.cat(output.logits).log_softmax(-1).max(-1)
        return {"tokens": best.indices.tolist(), "logprobs": best.values.tolist()}

    def update_weights(self, model):
        from safetensors.torch import load_file

        for name, tensor in load_file(model / "model.safetensors").items():
            self._parameters[name].detach().copy_(tensor)

    def reload_lora(self):
        self._model.load_adapter(self.lora, "default")
