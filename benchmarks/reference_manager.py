"""Managers that prove nothing, the yardsticks of step_rate.py: vLLM's, and the least that one can
do.

The least: an ordered dictionary, a free list, reference counts and LRU eviction; no owner, no
durability, no epoch, no refusal worth the name, one thread.

A put cycle is allocate + insert + seal of one group, evicting the longest untouched unreferenced
one when no slot is free. A get cycle is lookup + reference, then unreference.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import count
from time import perf_counter
from typing import Any

from benchmarks.measure import Slice

SLOT, REFS = 0, 1
WRITING = -1
"""In place of the count of references: not sealed yet, so nobody may read or evict it."""


class ReferenceManager:
    """Keeps up to `slots` groups of one slot each, by key, the longest untouched first."""

    def __init__(self, slots: int) -> None:
        self.free = list(range(slots))
        self.groups: OrderedDict[bytes, list[int]] = OrderedDict()

    def put(self, keys: Sequence[bytes]) -> list[int]:
        """Take a slot for each new key and return the slots, -1 for a key that is there.

        Raises `MemoryError` if all are in use; what was taken before stays taken.
        """
        groups, free, slots = self.groups, self.free, []
        for key in keys:
            if key in groups:
                slots.append(-1)
                continue
            slot = free.pop() if free else self.evict()
            groups[key] = [slot, WRITING]
            slots.append(slot)
        return slots

    def seal(self, keys: Sequence[bytes]) -> None:
        """The bytes are there; from now on it may be read and evicted."""
        groups = self.groups
        for key in keys:
            groups[key][REFS] = 0

    def get(self, keys: Sequence[bytes]) -> list[int]:
        """Reference each key and return the slots, up to the first that is not there or not
        sealed.
        """
        groups, slots = self.groups, []
        touch = groups.move_to_end
        for key in keys:
            group = groups.get(key)
            if group is None or group[REFS] < 0:
                break
            group[REFS] += 1
            touch(key)
            slots.append(group[SLOT])
        return slots

    def unref(self, keys: Sequence[bytes]) -> None:
        """End one reference of each key."""
        groups = self.groups
        for key in keys:
            groups[key][REFS] -= 1

    def evict(self) -> int:
        """The slot of the longest untouched group that nobody uses; the group is gone.

        Those in use on the way count as touched: they were, by whoever uses them.
        """
        groups = self.groups
        for _ in range(len(groups)):
            key, group = groups.popitem(last=False)
            if group[REFS] == 0:
                return group[SLOT]
            groups[key] = group
        raise MemoryError("every group is in use")


class VllmManager:
    """vLLM's LRU manager (0.32 and later) under the same words. One request does everything."""

    def __init__(self, slots: int) -> None:
        from vllm.v1.kv_offload.base import ReqContext
        from vllm.v1.kv_offload.cpu.manager import CPUOffloadingManager

        self.manager, self.request = CPUOffloadingManager(slots), ReqContext("bench")
        self.manager.on_new_request(self.request)

    def put(self, keys: Sequence[bytes]) -> Any:
        return self.manager.prepare_store(keys, self.request)

    def seal(self, keys: Sequence[bytes]) -> None:
        self.manager.complete_store(keys, self.request)

    def get(self, keys: Sequence[bytes]) -> Any:
        for key in keys:
            self.manager.lookup(key, self.request)
        return self.manager.prepare_load(keys, self.request)

    def unref(self, keys: Sequence[bytes]) -> None:
        self.manager.complete_load(keys, self.request)


Make = Callable[[int], ReferenceManager | VllmManager]


def best() -> tuple[Make, str, list[str]]:
    """The manager that is here, its name, and how to get the better one."""
    try:
        VllmManager(1)
    except ImportError:
        return (
            ReferenceManager,
            "reference",
            ["vLLM is not here, so the least manager stands in for its own: pip install vllm"],
        )
    return VllmManager, "vLLM", []


def cycles(make: Make, kind: str, batch: int, slots: int, seconds: float) -> Slice:
    """Puts of new keys into free slots, or gets that all hit; `batch` keys a call.

    Until all slots are used, again and again.
    """
    names = count()
    done, spent = 0, 0.0
    while spent < seconds:
        # Keys are made outside of what is measured: both sides of the comparison are handed ready
        # ones.
        manager, keys = make(slots), [next(names).to_bytes(16, "big") for _ in range(slots)]
        batches = [keys[at : at + batch] for at in range(0, slots, batch)]
        first, last = manager.put, manager.seal
        if kind == "get":
            manager.put(keys)
            manager.seal(keys)
            first, last = manager.get, manager.unref
        begin = perf_counter()
        for part in batches:
            first(part)
            last(part)
        spent += perf_counter() - begin
        done += slots
    return Slice(done, spent)
