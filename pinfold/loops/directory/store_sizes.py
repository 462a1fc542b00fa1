"""Stops a directory before the default capacity of a shared store deletes what that holds."""

from __future__ import annotations

from math import inf

from pinfold.core.directory.state import DirectoryConfig, DirectoryState
from pinfold.core.errors import WorldError
from pinfold.core.ids import SLOT_BYTES


def check_default_store_sizes(
    state: DirectoryState, config: DirectoryConfig, last_revision: float = inf
) -> None:
    """Raise WorldError if a store that may not shrink holds more than its capacity.

    Only the copies up to `last_revision` count. Until a restored directory has scanned a store, it
    takes that to be empty, and may itself overfill it.
    """
    for store in config.stores:
        if store.may_shrink or state.used.get(store.name, 0) <= store.capacity:
            continue
        stored_slots = sum(
            [
                state.groups[group].spec.slots
                for copy, group in state.copies_at[store.name].items()
                if copy.revision <= last_revision
            ]
        )
        if stored_slots > store.capacity:
            raise WorldError(
                f"store {store.name} holds at least {stored_slots * SLOT_BYTES} bytes, but has the "
                f"default capacity of {store.capacity * SLOT_BYTES}: set stores.{store.name}."
                "capacity to its earlier size, or to a smaller one to evict the rest"
            )
