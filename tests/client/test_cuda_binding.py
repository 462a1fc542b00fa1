"""What an asyncio method gets after its caller's CUDA streams have been captured."""

import asyncio
import sys
from array import array

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.backends.tensors import CALLER_STREAMS
from pinfold.client.cuda_binding import bind_caller_cuda_streams

TENSOR = torch.zeros(2)


@bind_caller_cuda_streams
async def receive(blocks):
    return blocks, CALLER_STREAMS.get()


@pytest.mark.parametrize(
    "blocks", [7, "text", b"kv", array("d", [0.5]), TENSOR.numpy(), (b"k", [b"v"])], ids=type
)
def test_call_without_tensors_keeps_its_arguments_and_needs_no_backend(monkeypatch, blocks):
    monkeypatch.setitem(sys.modules, "pinfold.backends.tensors", None)
    received, streams = asyncio.run(receive(blocks))
    assert received is blocks
    assert streams is None


@pytest.mark.parametrize(
    "make_blocks", [lambda: iter([b"k", [TENSOR]]), lambda: (b"k", iter([TENSOR]))]
)
def test_tensor_in_an_iterator_binds_the_streams_for_only_that_call(make_blocks):
    async def call():
        return *await receive(blocks=make_blocks()), CALLER_STREAMS.get()

    received, during, after = asyncio.run(call())
    assert received == [b"k", [TENSOR]]
    assert (during is not None, after) == (True, None)
