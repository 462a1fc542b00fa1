"""One call of `generate`: load its prefix, compute the rest, and store that.

KV is stored in chunks, for every token and layer. A recurrent layer's state cannot be cut back to
an earlier token, so the prefill pauses to copy it, and a hit ends at such a pause. A call stores
only once, after it has compared the weights again. See specs/transformers.md.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from attrs import evolve

from pinfold.backends.tensors import suppress_out_of_memory
from pinfold.core.ids import Key
from pinfold.engines.transformers.chunking import Chunking
from pinfold.engines.transformers.costs import MASK_ENTRIES_MAX, PIECE_TOKENS, is_prefix_worth_using
from pinfold.engines.transformers.layers import (
    TOKEN_DIM,
    Tensors,
    WindowHistory,
    release_dropped_tokens,
    slice_tokens,
    view_as_block,
)
from pinfold.engines.transformers.live_model import MODEL_CHANGED, LiveModel
from pinfold.engines.transformers.models import Uncacheable
from pinfold.engines.transformers.prompts import Prompt
from pinfold.engines.transformers.speeds import CallTimer
from pinfold.engines.transformers.transfers import CallTransfers
from pinfold.system.clock import monotonic

STATE_TOKENS: Final = 512
"""The distance between the stored states of a long prompt."""
STATE_BYTES_MAX: Final = 2**30
"""The host memory for the states that a call has yet to store. One state may exceed it."""
READ_BACK_CHUNKS_MAX: Final = 32
"""This many show a load's rate, and their scratch tensors take little memory."""


class CachedCall:
    """Call `load`, and then `generate`. The constructor raises `Uncacheable` or `Unidentified`."""

    def __init__(
        self,
        model: LiveModel,
        prompt: Prompt,
        transfers: CallTransfers,
        timer: CallTimer,
        chunk_tokens: int,
        tenant: str,
    ) -> None:
        self._model = model
        self._prompt = prompt
        self._transfers = transfers
        self._timer = timer
        self._chunking = Chunking(chunk_tokens, prompt.images)
        self._tenant = tenant
        self._model_state = model.identify()
        self._format = self._model_state.format
        self._check_prompt()
        self._chain = self._make_chain(prompt.tokens)
        if self._format.states:
            del self._chain[self._chunking.count_chunks(prompt.reusable_tokens) :]
        self._past = model.make_past()
        self._histories: dict[int, WindowHistory] = {}
        self._states: dict[int, list[Tensors]] = {}
        """The copies that are to be stored, by the number of chunks that they follow."""
        self._loaded_tokens = 0
        self._prefilled_tokens = 0
        self._stored_chunks = 0
        self.reason_not_to_store = ""
        """Why the KV of this call may not be that of its keys, or ""."""

    @property
    def own_arguments(self) -> list[str]:
        """The arguments of `generate` that this call passes itself, if they are needed."""
        return ["past_key_values", *self._prompt.images.inputs]

    def _check_prompt(self) -> None:
        width = self._prompt.width
        if width > (limit := self._model_state.token_limit):
            raise Uncacheable(
                f"with LongRoPE or Phi-3, only prompts of up to {limit} tokens are cached"
            )
        fills_window = any(window <= width for window in self._format.windows.values())
        if any(self._prompt.paddings) and (fills_window or self._format.states):
            raise Uncacheable("padded prompts need full attention, or must fit into each window")

    def _make_chain(self, tokens: list[int]) -> list[Key]:
        state = self._model_state
        blocks = max(1, len(self._format.kv))
        return self._chunking.make_chain(
            tokens[: state.token_limit], state.identity, blocks, self._tenant
        )

    def _make_state_keys(self, chunks: int) -> list[Key]:
        """Return a key per layer, because a large model's whole state exceeds a group's size."""
        return [_make_state_key(self._chain[chunks - 1], layer) for layer in self._format.states]

    def load(self) -> int:
        """Load the longest prefix that arrives, if it saves time. Return its length in tokens."""
        usable = len(self._chain)
        if self._format.kv:
            usable = self._transfers.find_prefix(self._chain, needs_state=bool(self._format.states))
            self._stored_chunks = usable
        usable = self._choose_hit(usable)
        if not usable:
            return 0  # the lookup has counted as a use
        state_ends = []
        if self._format.states:
            state_ends = self._find_states(usable)
            usable = max(state_ends, default=0)
        if not usable:
            return 0
        source = self._name_source(0, usable)
        wanted_tokens = self._chunking.count_tokens(usable)
        if self._timer.should_skip_load(source, usable, wanted_tokens):
            return 0
        started_s = monotonic()
        self._load_hit(usable, state_ends)
        is_whole = self._loaded_tokens == min(wanted_tokens, self._prompt.reusable_tokens)
        seconds = monotonic() - started_s
        self._timer.record_load(source, usable, wanted_tokens, seconds, is_whole=is_whole)
        return self._loaded_tokens

    def _name_source(self, first: int, end: int) -> str:
        keys = self._chain[first:end] if self._format.kv else self._make_state_keys(end)
        return self._transfers.name_source(keys)

    def _load_hit(self, usable: int, state_ends: list[int]) -> None:
        """Restore as many of the `usable` chunks as arrive, and are still worth using."""
        kv: list[Tensors] = []
        if self._format.kv:
            bounds = self._chunking.list_bounds(0, usable)
            kv = self._format.allocate_kv(bounds[-1])
            arrived = self._transfers.load_kv(self._chain[:usable], kv, bounds)
            if arrived < usable:
                usable = self._choose_hit(arrived)
                self._stored_chunks = arrived
        if self._format.states:
            usable = self._load_last_state([end for end in state_ends if end <= usable])
        tokens = min(self._chunking.count_tokens(usable), self._prompt.reusable_tokens)
        if tokens:
            self._format.restore_kv(self._past, kv, tokens)
        self._loaded_tokens = tokens
        self._prefilled_tokens = tokens

    def _choose_hit(self, cached_chunks: int) -> int:
        """Return how many of the cached chunks to use."""
        chunks = self._chunking.round_down(cached_chunks)
        hit = self._chunking.count_tokens(chunks)
        shared = len(self._prompt.tokens)
        config = self._model.text_config
        encoder_cost = self._prompt.images.estimate_encoder_cost(hit)
        saves_time = is_prefix_worth_using(config, self._format, hit, shared, encoder_cost)
        return chunks if saves_time and self._is_worth_sharing() else 0

    def _is_worth_sharing(self) -> bool:
        """Return whether a batch should compute its shared tokens apart from the others."""
        prompt = self._prompt
        if any(prompt.paddings):  # padding needs a mask in any case
            return True
        config = self._model.text_config
        return is_prefix_worth_using(config, self._format, len(prompt.tokens), prompt.width)

    def _find_states(self, chunks: int) -> list[int]:
        """Return the numbers of chunks, up to `chunks`, after which a state is cached."""
        # A state's last layer is stored last, and evicted first.
        last_layer = max(self._format.states)
        keys = [_make_state_key(chunk, last_layer) for chunk in self._chain[:chunks]]
        return [end for end, route in enumerate(self._transfers.find_each(keys), 1) if route]

    def _load_last_state(self, ends: list[int]) -> int:
        """Restore the last of these states that arrives whole, and return its end, or 0."""
        for end in reversed(ends):
            if not self._transfers.can_load:
                break
            if states := self._load_state(end):
                self._format.restore_states(self._past, states, self._chunking.count_tokens(end))
                # A lookup counts as a use at once. A read might not before the process exits.
                self._transfers.find_prefix(self._make_state_keys(end), needs_state=True)
                return end
        return 0

    def _load_state(self, end: int) -> list[Tensors]:
        """Return the state after `end` chunks, or nothing unless it arrives whole."""
        states = self._format.allocate_states()
        buffers = [[view_as_block(layer)] for layer in states]
        arrived = self._transfers.load(self._make_state_keys(end), buffers)
        return states if arrived == len(states) else []

    def generate(self, generate: Callable[..., Any]) -> Any:
        """Return the result of `generate`, which has all its arguments except `own_arguments`."""
        generate = partial(generate, **self._prompt.overrides)
        self._timer.start_prefill(self._prompt.count_distinct_tokens() - self._loaded_tokens)
        if self._prompt.is_single:
            return self._generate_and_store(generate)
        if not self._chain:  # never with images, because they end a chunk
            return generate()
        if not self._is_worth_sharing():
            return self._generate_and_store(generate)
        try:
            with self._watch_layers():
                self._prefill_and_copy_states()
                self._prefill(self._prompt.reusable_tokens)
        finally:  # a stopped prefill keeps the passes that it has finished
            self._store()
        self._expand_to_all_sequences()
        if not any(self._prompt.paddings):
            self._prefill_all_but_last_piece()
        return self._continue_prefill(generate)

    def _continue_prefill(self, generate: Callable[..., Any]) -> Any:
        """Run `generate` on the rest of the prompt. Its images are in the prefix, if it has one."""
        image_inputs = {} if self._prefilled_tokens else self._prompt.images.inputs
        return generate(**image_inputs, **{self._model.cache_argument: self._past})

    def _generate_and_store(self, generate: Callable[..., Any]) -> Any:
        try:
            with self._watch_layers():
                self._prefill_and_copy_states()
                self._prefill_all_but_last_piece()
                output = self._continue_prefill(generate)
            # The next prompt of a chat contains the reply. Its last token has no KV yet.
            computed = getattr(output, "sequences", output)[0, :-1].tolist()
            if not self._format.states and computed[: self._prompt.width] == self._prompt.tokens:
                self._chain = self._make_chain(computed)
            return output
        finally:  # a stopped reply keeps its prefill
            self._store()

    def _expand_to_all_sequences(self) -> None:
        paddings = self._prompt.paddings
        if not any(paddings):
            self._past.reorder_cache(torch.zeros(len(paddings), dtype=torch.long))
            return
        # Shift each row's KV instead of its padding, so that `generate` gets the caller's input.
        columns = min(paddings) + self._prefilled_tokens
        kv = self._format.pad_kv(self._past, paddings, columns)
        self._past = self._model.make_past()
        self._format.restore_kv(self._past, kv, columns)

    @contextmanager
    def _watch_layers(self) -> Iterator[None]:
        """Record KV before its window drops it, and notice adapters that change only briefly."""
        weights = self._model_state.weights
        update = self._past.update
        first_layer = min(self._format.kv, default=0)

        def watch(keys: Any, values: Any, layer_idx: int, *args: Any, **kwargs: Any) -> Any:
            if layer_idx in self._format.windows:
                self._record_window(layer_idx, keys, values)
            is_prefill = keys is not None and keys.shape[TOKEN_DIM] > 1
            if (is_prefill or layer_idx == first_layer) and weights.have_adapters_switched():
                self.reason_not_to_store = MODEL_CHANGED
            result = update(keys, values, layer_idx, *args, **kwargs)
            if is_prefill and layer_idx in self._histories:
                release_dropped_tokens(self._past.layers[layer_idx])
            return result

        if self._format.windows or weights.switches:
            self._past.update = watch
        try:
            yield
        finally:
            vars(self._past).pop("update", None)  # the caller may get this cache, and use it

    def _record_window(self, number: int, keys: torch.Tensor, values: torch.Tensor) -> None:
        """Add KV to a layer's history, which starts when its window is about to drop a token."""
        if number not in self._histories:
            layer = self._past.layers[number]
            length = layer.get_seq_length()
            if length + keys.shape[TOKEN_DIM] < self._format.windows[number]:
                return
            history = WindowHistory()
            if length > self._loaded_tokens:
                pair = layer.keys, layer.values
                history.append(*slice_tokens(pair, self._loaded_tokens, length))
            self._histories[number] = history
        self._histories[number].append(keys, values)

    def _prefill(self, end: int) -> None:
        """Compute the shared tokens up to `end`. Only the first pass or an image may be long."""
        while (start := self._prefilled_tokens) < end:
            stop = min(end, start + PIECE_TOKENS) if start else end
            if divided := self._prompt.images.find_divided(stop):
                stop = divided.end
            self._run_pass([self._prompt.tokens], stop)

    def _prefill_all_but_last_piece(self) -> None:
        """Continue unpadded sequences after a prefix, because `generate` would take one pass.

        It also pays for its mask, so it gets only a few tokens of a long prompt.
        """
        if self._prefilled_tokens:  # after a prefix, `generate` would ignore the images
            self._prefill(self._prompt.images.end)
        width = self._prompt.width
        last_tokens = max(1, min(PIECE_TOKENS, MASK_ENTRIES_MAX // width))
        while 0 < (start := self._prefilled_tokens) < width - last_tokens:
            stop = min(start + PIECE_TOKENS, width - 1)
            self._run_pass(self._prompt.rows, stop)

    def _run_pass(self, rows: list[list[int]], stop: int) -> None:
        prompt = self._prompt
        start = self._prefilled_tokens
        pieces = [row[start:stop] for row in rows]
        self._model.prefill(self._past, pieces, start, prompt.images, prompt.image_positions)
        self._prefilled_tokens = stop

    def _prefill_and_copy_states(self) -> None:
        ends = self._choose_state_ends() if self._format.states else []
        if ends and self._should_store():
            for end in ends:
                self._prefill(self._chunking.count_tokens(end))
                self._states[end] = self._format.copy_states(self._past)

    def _choose_state_ends(self) -> list[int]:
        """Return the numbers of chunks after which a later prompt is likely to continue."""
        last = len(self._chain)
        branch = self._stored_chunks  # here the prompt leaves a cached one, as the next may too
        preferred = [last, branch]
        if spans := self._prompt.images.spans:  # the next prompt may have other images, or these
            preferred.append(self._chunking.count_chunks(spans[-1].end))
            preferred.append(self._chunking.count_chunks(spans[0].start))
        interval = max(1, STATE_TOKENS // self._chunking.chunk_tokens)
        while interval > max(1, last // 2):  # a short document needs a state before its end too
            interval //= 2
        count_max = max(1, STATE_BYTES_MAX // self._format.state_bytes)
        while True:
            ends = self._list_new_ends([*preferred, *range(interval, last, interval)])
            if len(ends) <= count_max or interval >= last:
                return sorted(ends[:count_max])
            interval *= 2

    def _list_new_ends(self, candidates: list[int]) -> list[int]:
        """Return the distinct ends behind the hit that divide no image, in the same order."""
        loaded = self._chunking.count_chunks(self._loaded_tokens)
        ends = dict.fromkeys(map(self._chunking.round_down, candidates))
        return [end for end in ends if end > loaded]

    def _can_store(self) -> bool:
        return self._transfers.can_store and not self.reason_not_to_store

    def _should_store(self) -> bool:
        """Ask this only with something to store, because a skipped store is counted and logged."""
        chunks = len(self._chain)
        tokens = self._chunking.count_tokens(chunks)
        return self._can_store() and not self._timer.should_skip_store(chunks, tokens)

    def _store(self) -> None:
        """Store the new chunks and states, if the model is still the one that their keys name."""
        states, self._states = self._states, {}
        layers = self._collect_new_kv() if self._can_store() else []
        tokens = min([each.shape[TOKEN_DIM] for pair in layers for each in pair], default=0)
        bounds = self._chunking.list_bounds(self._stored_chunks, len(self._chain))
        chunks = bisect_right(bounds, tokens) - 1
        if not ((chunks or states) and self._should_store()):
            return
        if reason := self._model.find_reason_not_to_store(self._model_state):
            self.reason_not_to_store = reason
            return
        started_s = monotonic()
        self._transfers.store_kv(self._chain, self._stored_chunks, layers, bounds[: chunks + 1])
        for end, state in states.items():
            self._transfers.store_state(self._make_state_keys(end), state, self._model.device)
        self._measure_store(chunks, list(states), monotonic() - started_s)

    def _measure_store(self, kv_chunks: int, state_ends: list[int], seconds: float) -> None:
        """Report a store, as the chunks by which it has lengthened the prompt's hit."""
        first = self._stored_chunks
        end = first + kv_chunks
        if state_ends:
            first = self._chunking.count_chunks(self._loaded_tokens)
            end = max(state_ends)
        tokens = self._chunking.list_bounds(first, end)[-1]
        if self._timer.record_store(end - first, tokens, seconds) and self._transfers.can_store:
            with suppress_out_of_memory():
                self._read_back(first, end)

    def _read_back(self, first: int, end: int) -> None:
        """Time a load of the last stored chunks and their state, and extrapolate it to all."""
        sampled = max(first, end - READ_BACK_CHUNKS_MAX)
        started_s = monotonic()
        if self._format.kv:
            bounds = self._chunking.list_bounds(sampled, end)
            kv = self._format.allocate_kv(bounds[-1])
            if self._transfers.load_kv(self._chain[sampled:end], kv, bounds) < end - sampled:
                return
        unread_s = (monotonic() - started_s) * (sampled - first) / (end - sampled)
        if self._format.states and not self._load_state(end):
            return
        source = self._name_source(sampled, end)
        self._timer.record_read_back(source, end - first, monotonic() - started_s, unread_s)

    def _collect_new_kv(self) -> list[Tensors]:
        """Return each layer's part of the chain's unstored chunks, as far as it is computed."""
        start = self._chunking.count_tokens(self._stored_chunks)
        end = self._chunking.count_tokens(len(self._chain))
        layers: list[Tensors] = []
        for number in self._format.kv:
            layer = self._past.layers[number]
            if number in self._histories:
                pair = self._histories[number].join()
                offset = self._loaded_tokens
            else:
                pair = (layer.keys, layer.values) if layer.is_initialized else ()
                offset = 0
            # An exception may have ended the prefill before this layer, or between its K and V.
            if not pair or not all(each.numel() for each in pair):
                return []
            first_row = [each[:1] for each in pair]
            layers.append(slice_tokens(first_row, start - offset, end - offset))
        return layers


def _make_state_key(chunk: Key, layer: int) -> Key:
    """Return the key of a layer's state after a chunk, in the cell of the chunk's chain."""
    return evolve(
        chunk, prefix=f"{chunk.prefix}-state{layer}", blocks=1, root=chunk.root or chunk.prefix
    )
