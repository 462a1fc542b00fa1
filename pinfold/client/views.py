"""The end of a view of a node's shared memory."""

from __future__ import annotations

import weakref
from contextlib import suppress

from pinfold.core.client.calls import GotGroup
from pinfold.system.callbacks import do_nothing


def release_view(got: GotGroup) -> None:
    """Make a view's blocks unusable, because their memory may get another group's bytes.

    Arrays and slices that were derived from a block still show that memory.
    """
    for block in got.data:
        # The caller may have released the block, or have lent it to an object that prevents that.
        with suppress(ValueError, BufferError):
            if type(block) is memoryview:
                # A tensor from `torch.frombuffer` refers only to the block, and would crash the
                # process if its memory were unmapped. So keep a second view for as long.
                weakref.finalize(block, do_nothing, block[:]).atexit = False
                block.release()
