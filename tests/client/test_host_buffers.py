"""The bytes that a put takes from a caller's memory views."""

import pytest

from pinfold import Layout
from pinfold.client.buffers import (
    REUSED_STAGING_BYTES,
    SMALL_BYTES_MAX,
    ReadTarget,
    is_small_host_buffer,
    to_host_buffers,
)
from pinfold.transport.buffers import BufferPool, buffer_address


@pytest.mark.parametrize(
    "reshape",
    [
        lambda view: view,
        lambda view: view.toreadonly(),
        lambda view: view[::2],
        lambda view: view.cast("I"),
        lambda view: view.cast("B", (2, 4)),
    ],
    ids=["flat", "read-only", "strided", "integers", "rows"],
)
def test_buffer_is_flat_and_outlasts_the_callers_view(reshape):
    with reshape(memoryview(bytearray(range(8)))) as view:
        expected = view.tobytes()
        [buffer] = to_host_buffers([view], Layout())
    assert list(buffer) == list(expected)
    assert memoryview(buffer).c_contiguous


def test_flat_view_is_not_copied():
    memory = bytearray(8)
    [buffer] = to_host_buffers([memoryview(memory)], Layout())
    assert buffer.obj is memory


@pytest.fixture
def empty_pool(monkeypatch):
    monkeypatch.setattr("pinfold.transport.buffers.BUFFER_POOL", BufferPool(4 << 20))


@pytest.mark.usefixtures("empty_pool")
@pytest.mark.parametrize("kind", ["array", "arrays", "tensor", "tensors"])
@pytest.mark.parametrize("rows", [0, 3, 70_000])
def test_staging_memory_is_reused_only_after_its_last_view(kind, rows):
    numpy = pytest.importorskip("numpy")
    convert = pytest.importorskip("torch").from_numpy if "tensor" in kind else numpy.asarray

    def make_block(seed):
        whole = numpy.random.default_rng(seed).integers(0, 999, (2, rows, 2, 4), "int16")[:, :, 0]
        return (tuple(map(convert, whole)) if kind.endswith("s") else convert(whole)), whole

    layout = Layout("int16")
    (first, first_values), (second, second_values) = make_block(1), make_block(2)
    [kept] = to_host_buffers([first], layout)
    [dropped] = to_host_buffers([second], layout)
    assert (bytes(kept), bytes(dropped)) == (first_values.tobytes(), second_values.tobytes())
    if not rows:
        return
    address = buffer_address(dropped)
    del dropped
    target = ReadTarget([second], layout)
    [staging] = target.make_views([len(kept)])
    assert buffer_address(staging) == address or len(kept) not in REUSED_STAGING_BYTES
    staging[:] = kept
    target.flush_staging([staging])
    assert (second_values == first_values).all()


def test_large_strided_view_is_copied():
    view = memoryview(b"kv" * REUSED_STAGING_BYTES.start)[::2]
    [buffer] = to_host_buffers([view], Layout())
    assert bytes(buffer) == b"k" * len(view)


def test_only_a_small_contiguous_host_tensor_is_small():
    torch = pytest.importorskip("torch")
    small = torch.zeros(SMALL_BYTES_MAX, dtype=torch.uint8)
    tensors = small, small.repeat(2), small[::2], small.to("meta")
    assert list(map(is_small_host_buffer, tensors)) == [True, False, False, False]
