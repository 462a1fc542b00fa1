"""Spares attention after a prefix the cost of a plainly causal mask.

After a prefix, transformers gives `scaled_dot_product_attention` a mask with an entry for each pair
of tokens. Converting and reading it slows a CPU, and it rules out CUDA's fastest kernel.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention
from torch.overrides import TorchFunctionMode

from pinfold.engines.transformers.costs import QUERY_TOKENS


class CompactMasks(TorchFunctionMode):
    """Replaces each plainly causal mask of one pass by a form that is not read for each pair.

    A mode is local to its thread. Another attention implementation would have to be named in the
    model's configuration, which all threads share.
    """

    def __init__(self) -> None:
        super().__init__()
        self._verdicts: list[tuple[weakref.ref[torch.Tensor], bool]] = []
        """Layers share their masks, so each is examined once.

        The references are weak, because each layer on a second device gets its own copy.
        """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        options = kwargs or {}
        # A compiled graph cannot depend on a mask's values.
        if func is not scaled_dot_product_attention or torch.compiler.is_compiling():
            return func(*args, **options)
        attend = _choose_attention(*args) if len(args) == 3 else None
        if attend is None or not self._is_plain(options.get("attn_mask"), *args[:2]):
            return func(*args, **options)
        others = {name: value for name, value in options.items() if name != "attn_mask"}
        return attend(*args, **others)

    def _is_plain(self, mask: Any, query: torch.Tensor, key: torch.Tensor) -> bool:
        shape = query.shape[-2], key.shape[-2]
        if mask is None or mask.dtype != torch.bool or mask.shape[-2:] != shape:
            return False
        for known, verdict in self._verdicts:
            if known() is mask:
                return verdict
        verdict = _is_causal_after_prefix(mask)
        self._verdicts.append((weakref.ref(mask), verdict))
        return verdict


def _is_causal_after_prefix(mask: torch.Tensor) -> bool:
    """Return whether each query sees a prefix, and then exactly the keys up to its own."""
    rows, columns = mask.shape[-2:]
    prefix = columns - rows
    if prefix <= 0:
        return False
    sees_prefix = mask[..., :prefix].view(torch.uint8).amin()  # much faster than `all`
    triangle = mask.new_ones((rows, rows)).tril()
    return bool(sees_prefix) and bool((mask[..., prefix:] == triangle).all())


def _choose_attention(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor
) -> Callable[..., torch.Tensor] | None:
    # Under autocast the dtypes can differ, which CUDA's kind of mask refuses.
    if query.is_cuda:
        return attend_with_causal_bias if query.dtype == key.dtype == value.dtype else None
    return attend_in_blocks if query.is_cpu else None


def attend_in_blocks(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **options: Any
) -> torch.Tensor:
    """Give each block of queries only the keys that it sees. A CPU skips no masked pair."""
    end = key.shape[-2] - query.shape[-2]
    outputs = []
    for block in torch.split(query, QUERY_TOKENS, dim=-2):
        end += block.shape[-2]
        seen = key[..., :end, :], value[..., :end, :]
        outputs.append(attend_with_shifting_mask(block, *seen, **options))
    return torch.cat(outputs, dim=-2)


def attend_with_shifting_mask(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **options: Any
) -> torch.Tensor:
    """Attend with the queries reversed, so that all rows of the mask are views of one vector."""
    rows = query.shape[-2]
    columns = key.shape[-2]
    is_cast = torch.is_autocast_enabled("cpu") and query.dtype != torch.float64
    dtype = torch.get_autocast_dtype("cpu") if is_cast else query.dtype  # a cast would expand it
    line = query.new_zeros(columns + rows - 1, dtype=dtype)
    line[columns:] = -torch.inf
    mask = line.as_strided((rows, columns), (1, 1))
    return scaled_dot_product_attention(query.flip(-2), key, value, mask, **options).flip(-2)


def attend_with_causal_bias(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **options: Any
) -> torch.Tensor:
    from torch.nn.attention.bias import causal_lower_right  # it imports the compiler

    mask = causal_lower_right(query.shape[-2], key.shape[-2])
    return scaled_dot_product_attention(query, key, value, attn_mask=mask, **options)
