"""A persistent prefix cache for `generate()` of Hugging Face transformers.

    with pinfold.LocalCache(ssd="10GiB", path="kv-cache") as cache:
        cached = PrefixCache(model, cache)
        output = cached.generate(**inputs, max_new_tokens=20)

See `docs/engines/others.md`.
"""

from __future__ import annotations

import inspect
import logging
import mmap
from collections.abc import Callable
from contextlib import suppress
from math import prod
from typing import TYPE_CHECKING, Any, Final, NamedTuple

try:
    import torch
    import transformers
except ImportError as error:
    raise ImportError(
        f"this adapter needs {error.name}: install torch, then "
        "pip install '.[transformers]' in a clone"
    ) from error

from pinfold.client import Connection
from pinfold.client.calls import to_group_id
from pinfold.client.chains import count_cached_prefix, take_loaded_prefix
from pinfold.client.keys import chain_keys
from pinfold.client.loop import CallFailed
from pinfold.core.errors import PinfoldError
from pinfold.core.ids import GroupId, Key, Layout, Tier
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.engines.data_path import log_data_path
from pinfold.engines.identity import (
    LOCAL,
    Identity,
    Unidentified,
    Weights,
    check_options_are_strings,
    check_version,
    extract_model_config_fields,
    hash_json_value,
)
from pinfold.engines.identity.live_weights import LiveWeights
from pinfold.engines.outage import KnownChunks
from pinfold.engines.transformers.models import find_reason_not_to_reuse
from pinfold.engines.versions import require_attributes

LOG: Final = logging.getLogger("pinfold.engines.transformers")
TESTED: Final = ("5.27.1",)
HARMLESS: Final = frozenset(
    {
        "input_ids",
        "attention_mask",
        "logits_processor",
        "stopping_criteria",
        "prefix_allowed_tokens_fn",
        "streamer",
        "tokenizer",
    }
)
"""Arguments of `generate`, besides generation settings, that need no special handling."""
_transformers: Any = transformers  # untyped, because transformers exports its names lazily


class _Uncacheable(Exception):
    """This call must run without the cache. The message gives the reason."""


class _ModelState(NamedTuple):
    """The identity and KV format of the model in one state of its weights and configuration.

    `layers` has an empty (K, V) pair per layer, which gives shapes, dtypes and devices.
    """

    state: str
    identity: Identity
    layers: list[tuple[Any, Any]]


def _allocate_tensor(like: Any, shape: tuple[int, ...]) -> Any:
    """Allocate a tensor as `like.new_empty(shape)` does, on huge pages where possible.

    Faulting in small pages costs more than filling them.
    """
    if not like.is_cpu:
        return like.new_empty(shape)
    memory = mmap.mmap(-1, prod(shape) * like.element_size(), mmap.MAP_PRIVATE)
    with suppress(OSError, AttributeError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=like.dtype).view(shape)


class PrefixCache:
    """A wrapper of `model.generate` with a persistent prefix cache.

    It loads the prompt's longest cached prefix from `cache`, and stores the rest with the reply.
    `cache` is a `LocalCache` or a connection to a cluster. Tokens are cached in chunks of
    `chunk_tokens`, under `tenant`. The constructor hashes the weights, so create one object per
    model and keep it.

    For `transformers.pipeline`, assign `model.generate = cached.generate` and pass the model.
    """

    def __init__(
        self, model: Any, cache: Connection, *, chunk_tokens: int = 64, tenant: str = "default"
    ) -> None:
        if not (hasattr(model, "generate") and hasattr(model, "named_modules")):
            raise TypeError(
                f"model must be a transformers model with generate(), got {type(model).__name__}"
            )
        if not isinstance(cache, Connection):
            raise TypeError(
                "cache must be a pinfold.LocalCache or the result of pinfold.connect(), got "
                f"{type(cache).__name__}"
            )
        if type(chunk_tokens) is not int or chunk_tokens < 1:
            raise ValueError(f"chunk_tokens must be a positive integer, got {chunk_tokens!r}")
        check_options_are_strings(tenant=tenant)
        self._engine = check_version("transformers", _transformers.__version__, TESTED, LOG)
        require_attributes(
            self._engine, model, "_prepare_generation_config", "config._attn_implementation"
        )
        self.model = model
        self._cache = cache
        self._chunk_tokens = chunk_tokens
        self._tenant = tenant
        # Keep the model's own method, because the caller may replace it with `self.generate`.
        owner = getattr(model.generate, "__self__", None)
        self._generate_uncached: Callable[..., Any] = (
            owner._generate_uncached if isinstance(owner, PrefixCache) else model.generate
        )
        self.cached_tokens = 0
        """Prompt tokens that the latest `generate` call loaded from the cache."""
        self._warned: set[str] = set()
        self._known = KnownChunks(cache)
        self._model_state: _ModelState | None = None
        base = model.get_base_model() if hasattr(model, "get_base_model") else model
        self._cache_argument = (
            "cache" if "cache" in inspect.signature(base.forward).parameters else "past_key_values"
        )
        self.refresh()
        log_data_path(cache, LOG)

    if not TYPE_CHECKING:  # a type checker would accept every attribute name

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"PrefixCache is not a model and has no attribute {name!r}; for pipeline(), set "
                "model.generate = cached.generate and pass the model"
            )

    @property
    def identity(self) -> Identity | None:
        """The identity under which the model was last cached, if any."""
        return None if self._model_state is None else self._model_state.identity

    def refresh(self) -> None:
        """Hash all weights again.

        Needed only after changing part of a tensor in a way that torch does not track: through
        `.data` or NumPy, or in a model that was created in inference mode.
        """
        self._weights = LiveWeights(self.model)
        try:
            self._identify_model()
        except (_Uncacheable, Unidentified) as reason:
            self._warn_once(f"running uncached: {reason}")

    def generate(self, inputs: Any = None, generation_config: Any = None, **options: Any) -> Any:
        """Generate with the cache, with the same arguments and result as `model.generate`.

        A call that cannot be cached correctly runs uncached, and each reason is logged once. Cache
        failures count as misses.
        """
        self.cached_tokens = 0
        positional = {"inputs": inputs, "generation_config": generation_config}
        arguments = options | {
            name: value for name, value in positional.items() if value is not None
        }
        try:
            model_state = self._identify_model()
            tokens = self._get_cacheable_tokens(
                options.get("input_ids") if inputs is None else inputs, generation_config, options
            )
        except (_Uncacheable, Unidentified) as reason:
            self._warn_once(f"running uncached: {reason}")
            model_state = None
            tokens = []
        if model_state is None or not tokens:
            return self._generate_uncached(**arguments)
        chain = self._make_chain(tokens, model_state)
        past = _transformers.DynamicCache(config=self.model.config)
        try:
            stored = self._load_prefix(chain, len(tokens), model_state, past) if chain else 0
        except PinfoldError as error:
            self._warn_cache_failure(error)
            stored = None  # skip the store, which would wait for the same outage
        arguments.pop("past_key_values", None)
        output = self._generate_uncached(**arguments | {self._cache_argument: past})
        # The next prompt of a chat contains the reply. Its last token has no KV yet.
        computed = getattr(output, "sequences", output)[0, : past.get_seq_length()].tolist()
        if computed[: len(tokens)] == tokens:
            chain = self._make_chain(computed, model_state)
        if stored is not None and stored < len(chain) and not self._known.is_directory_down:
            self._store_suffix(chain, stored, past)
        return output

    def _make_chain(self, tokens: list[int], model_state: _ModelState) -> list[Key]:
        return chain_keys(
            tokens,
            model_state.identity,
            Layout(),
            len(model_state.layers),
            chunk_tokens=self._chunk_tokens,
            tenant=self._tenant,
        )

    def _identify_model(self) -> _ModelState:
        model = self.model
        config = self.model.config
        fields = extract_model_config_fields(config)
        device = model.device.type
        adapters = getattr(model, "peft_config", {})
        if reason := find_reason_not_to_reuse(model, fields):
            raise _Uncacheable(reason)
        weights = Weights(LOCAL, self._weights.fingerprint())
        parts = {
            "engine": self._engine,
            "config": fields,
            "attention": config._attn_implementation,
            "autocast": torch.is_autocast_enabled(device) and torch.get_autocast_dtype(device),
            "device": device,
            "adapters": {
                name: each.to_dict() | {"base_model_name_or_path": ""}
                for name, each in adapters.items()
            },
        }
        state = hash_json_value([weights, parts, model.device])
        model_state = self._model_state
        if model_state is None or model_state.state != state:
            model_state = self._model_state = _ModelState(
                state, Identity(LOCAL, parts, lambda: weights, log=LOG), self._probe_kv_shapes()
            )
        return model_state

    def _probe_kv_shapes(self) -> list[tuple[Any, Any]]:
        """Run one token to find the KV shapes, which the configuration does not reliably give."""
        unsupported = _Uncacheable("only models with full attention in every layer are supported")
        past = _transformers.DynamicCache(config=self.model.config)
        if any(type(layer) is not _transformers.DynamicLayer for layer in past.layers):
            raise unsupported
        with torch.no_grad():
            token = torch.zeros((1, 1), dtype=torch.long, device=self.model.device)
            self.model(
                input_ids=token,
                attention_mask=torch.ones_like(token),
                use_cache=True,
                **{self._cache_argument: past},
            )
        if not past.layers or any(
            layer.get_seq_length() != 1 or layer.keys.ndim != 4 for layer in past.layers
        ):
            raise unsupported
        return [(layer.keys[:, :, :0], layer.values[:, :, :0]) for layer in past.layers]

    def _get_cacheable_tokens(
        self, ids: Any, generation_config: Any, options: dict[str, Any]
    ) -> list[int]:
        """Return the prompt's tokens. Raises `_Uncacheable` unless they alone determine its KV."""
        config, model_kwargs = self.model._prepare_generation_config(generation_config, **options)
        unknown = [
            name
            for name, value in model_kwargs.items()
            if value is not None and name not in HARMLESS
        ]
        unknown += [
            name
            for name in ("cache_implementation", "token_healing", "prefill_chunk_size")
            if getattr(config, name)
        ]
        if unknown:
            raise _Uncacheable(f"{', '.join(unknown)} is not supported")
        if not config.use_cache:
            raise _Uncacheable("use_cache is off")
        if (
            config.get_generation_mode().value not in ("greedy_search", "sample")
            or config.num_return_sequences > 1
        ):
            raise _Uncacheable("only greedy search and sampling of one sequence are supported")
        if not isinstance(ids, torch.Tensor) or ids.ndim != 2 or len(ids) != 1:
            raise _Uncacheable("only one prompt per call is supported")
        tokens: list[int] = ids[0].tolist()
        mask = options.get("attention_mask")
        eos_ids = config.eos_token_id
        if mask is None:  # generate() then masks the padding token, unless it also ends sequences
            is_padded = config.pad_token_id in tokens and config.pad_token_id not in (
                eos_ids if isinstance(eos_ids, list) else [eos_ids]
            )
        else:
            is_padded = mask.shape != ids.shape or not (mask == 1).all()
        if is_padded:
            raise _Uncacheable("padded prompts are not supported")
        return tokens

    def _load_prefix(
        self, chain: list[Key], prompt_tokens: int, model_state: _ModelState, past_key_values: Any
    ) -> int:
        """Fill `past` with the cached prefix, and return its length in chunks."""
        count = self._find_prefix(list(map(to_group_id, chain)))
        if not count:
            return 0
        layers, buffers = self._allocate_kv(model_state, count * self._chunk_tokens)
        results = self._known.load(list(zip(chain[:count], buffers, strict=True)))
        count = len(take_loaded_prefix(results))
        # Leave at least the last prompt token to compute, because it yields the first logits.
        self.cached_tokens = length = min(count * self._chunk_tokens, prompt_tokens - 1)
        for layer, empty, (keys, values) in zip(
            past_key_values.layers, model_state.layers, layers, strict=True
        ):
            layer.update(*empty)  # initializes the layer; passing the data would copy it
            layer.keys, layer.values = keys[:, :, :length], values[:, :, :length]
        return count

    def _find_prefix(self, groups: list[GroupId]) -> int:
        found = self._known.find_during_outage(groups)
        try:
            if not found:
                found = self._cache.locate_chain(groups)
                self._known.update(groups, found)
        except CallFailed as failed:
            self._known.on_lookup_failed(failed)
            if not (found := self._known.find_during_outage(groups)):
                raise
            self._warn_cache_failure(failed)
        return count_cached_prefix(found)

    def _allocate_kv(self, model_state: _ModelState, length: int) -> tuple[Any, Any]:
        """Allocate the KV tensors, and return them by layer and as views by chunk.

        Uniform layers share a tensor, so that loading a chunk takes one copy.
        """
        if (
            len(
                {
                    (each.shape, each.dtype, each.device)
                    for pair in model_state.layers
                    for each in pair
                }
            )
            == 1
        ):
            first = model_state.layers[0][0]
            combined = _allocate_tensor(
                first, (len(model_state.layers), 2, *first.shape[:2], length, first.shape[3])
            )
            return combined, combined.view(torch.uint8).split(self._chunk_tokens, dim=-2)
        layers = [
            [each.new_empty((*each.shape[:2], length, each.shape[3])) for each in pair]
            for pair in model_state.layers
        ]
        return layers, self._split_into_chunks(layers)

    def _store_suffix(self, chain: list[Key], start: int, past_key_values: Any) -> None:
        layers = [
            [layer.keys.contiguous(), layer.values.contiguous()] for layer in past_key_values.layers
        ]
        local = self._cache._loop.device
        tier = (
            Tier.HBM
            if local is not None and local.tier.device == layers[0][0].device
            else Tier.DRAM
        )
        try:
            for result in self._cache.store_chain(
                chain,
                self._split_into_chunks(layers)[start : len(chain)],
                start=start,
                tier=tier,
                run=RECOMMENDED_RUN,
            ):
                # ManifestMismatch only means that another writer stored the chunk first.
                if isinstance(result, CallFailed) and result.refusal.reason != "ManifestMismatch":
                    raise result
        except PinfoldError as error:
            self._warn_cache_failure(error)

    def _split_into_chunks(self, layers: list[list[Any]]) -> list[Any]:
        """Return, for each chunk, one (K, V) pair of views per layer.

        The views are of bytes, because K and V can differ in dtype.
        """
        split = [
            zip(
                *[each.view(torch.uint8).split(self._chunk_tokens, dim=2) for each in pair],
                strict=True,
            )
            for pair in layers
        ]
        return list(zip(*split, strict=True))

    def _warn_cache_failure(self, error: PinfoldError) -> None:
        self._warn_once(f"a cache call failed, generation continues: {error}", kind="failure")

    def _warn_once(self, message: str, kind: str = "") -> None:
        if (kind or message) not in self._warned:
            self._warned.add(kind or message)
            LOG.warning("pinfold: %s", message)
