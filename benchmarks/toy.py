"""A small transformer for checking that cached KV is correct and measuring the time it saves."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention


class ToyTransformer:
    """Causal attention with seeded random weights, which depend only on the model's shape."""

    def __init__(
        self, layers: int, heads: int, dim: int, vocabulary: int, device: str = "cpu"
    ) -> None:
        rng = torch.Generator().manual_seed(0)
        width = heads * dim
        self.heads = heads
        self.dim = dim
        self.device = device

        def make_weights(*shape: int) -> Tensor:
            return (torch.randn(*shape, generator=rng) / width**0.5).to(device)

        self.embedding = make_weights(vocabulary, width)
        self.head = make_weights(width, vocabulary)
        shapes = ((width, 3 * width), (width, width), (width, 2 * width), (2 * width, width))
        self.layers = [[make_weights(*shape) for shape in shapes] for _ in range(layers)]

    @torch.inference_mode()
    def __call__(
        self, tokens: list[int], past: list[Tensor] | None = None
    ) -> tuple[Tensor, list[Tensor]]:
        """Return the logits of `tokens`, and each layer's K and V for all tokens so far.

        `past` holds the K and V of the preceding tokens, one tensor per layer.
        """
        x = self.embedding[tokens]
        kv = []
        past_length = 0 if past is None else past[0].shape[2]
        mask = torch.ones(
            len(tokens), past_length + len(tokens), dtype=torch.bool, device=self.device
        ).tril(past_length)
        for layer, (qkv, out, up, down) in enumerate(self.layers):
            q, k, v = (
                part.view(len(tokens), self.heads, self.dim).transpose(0, 1)
                for part in (x @ qkv).chunk(3, dim=-1)
            )
            if past is not None:
                k, v = torch.cat((past[layer][0], k), 1), torch.cat((past[layer][1], v), 1)
            kv.append(torch.stack((k, v)))
            mixed = scaled_dot_product_attention(q, k, v, attn_mask=mask)
            x = x + mixed.transpose(0, 1).reshape(len(tokens), -1) @ out
            x = x + torch.relu(x @ up) @ down
        return x @ self.head, kv
