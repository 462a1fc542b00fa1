"""Stops a node before the default size of its SSD tier deletes what the disk holds."""

from __future__ import annotations

from pinfold.backends.tier import TierRefused
from pinfold.core.ids import SLOT_BYTES
from pinfold.core.node.state import NodeState


def check_default_disk_size(state: NodeState) -> None:
    """Raise TierRefused if the recovered files exceed the tier. Call it before registering.

    The directory would evict the surplus.
    """
    if state.surplus:
        stored_bytes = SLOT_BYTES * sum([copy.spec.slots for copy in state.copies.values()])
        raise TierRefused(
            f"the disk holds {stored_bytes} bytes, more than the default of node.ssd: pass --ssd "
            "with its earlier size, or with a smaller one to evict the rest"
        )
