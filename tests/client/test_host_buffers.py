"""The bytes that a put takes from a caller's memory views."""

import pytest

from pinfold import Layout
from pinfold.client.buffers import to_host_buffers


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
