"""Loads of LoRA adapters inside an engine's process, with `Engine.run`, and a hub's cache.

A `lora` is an ID and a path.
"""

from unittest.mock import patch

from tests.engines.helpers import make_lora


class HubCache:
    """A Hugging Face cache. As a patch, it makes an engine use it."""

    def __init__(self, folder):
        self._folder = folder

    def __call__(self, _engine):
        patch("huggingface_hub.constants.HF_HUB_CACHE", str(self._folder)).start()

    def download(self, repository, seed):
        """Add a commit, as another process does that finds a new one on the hub."""
        root = self._folder / f"models--{repository.replace('/', '--')}"
        commit = f"{seed:040x}"
        for folder in ("blobs", "refs", f"snapshots/{commit}"):
            (root / folder).mkdir(parents=True, exist_ok=True)
        for file in make_lora(root / "blobs" / commit, seed).iterdir():
            (root / "snapshots" / commit / file.name).symlink_to(file)
        (root / "refs" / "main").write_text(commit)


def make_request(number, path, **options):
    from vllm.lora.request import LoRARequest

    return LoRARequest("adapter", number, str(path), **options)


def add_lora(engine, lora, load_inplace=False):
    assert engine.llm.llm_engine.add_lora(make_request(*lora, load_inplace=load_inplace))


def remove_lora(engine, lora):
    number, _ = lora
    assert engine.llm.llm_engine.remove_lora(number)


def call_with_load_inplace(engine, lora, method, *arguments):
    """vLLM 0.32's server sets the flag in every request after such a load."""
    request = make_request(*lora, load_inplace=True)
    with patch("tests.engines.engine_process.make_lora_request", return_value=request):
        return getattr(engine, method)(*arguments)


def ask_with_load_inplace(engine, prompt):
    return call_with_load_inplace(engine, prompt["lora"], "ask", prompt)


def pretend_hub_is_online(_engine, is_online):
    import huggingface_hub

    huggingface_hub.is_offline_mode = lambda: not is_online
