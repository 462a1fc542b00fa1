"""The baselines of step_rate.py: vLLM's block manager and a minimal one.

The minimal manager has an ordered dictionary, a free list, reference counts and LRU eviction. It is
single-threaded and has no ownership, durability, epochs or precondition checks.

A put cycle allocates, inserts and seals one group. If no slot is free, it evicts the least recently
used unreferenced group. A get cycle looks up, references and unreferences one group.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import count
from time import perf_counter
from typing import Any

from benchmarks.measure import TimedInterval

SLOT, REFS = 0, 1
WRITING = -1
"""A special reference count for a group that is still being written, and can be neither read nor
evicted.
"""


class ReferenceManager:
    """A minimal LRU cache of up to `slots` groups, each in one slot."""

    def __init__(self, slots: int) -> None:
        self.free = list(range(slots))
        self.groups: OrderedDict[bytes, list[int]] = OrderedDict()

    def put(self, keys: Sequence[bytes]) -> list[int]:
        """Allocate a slot for each new key. Return the slots, with -1 for an existing key.

        Raise `MemoryError` if every group is in use. Earlier allocations of the call are kept.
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

    def mark_written(self, keys: Sequence[bytes]) -> None:
        """Mark the groups as written, so that they can be read and evicted."""
        groups = self.groups
        for key in keys:
            groups[key][REFS] = 0

    def get(self, keys: Sequence[bytes]) -> list[int]:
        """Reference the keys and return their slots, up to the first missing or unsealed key."""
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
        """Release one reference to each key."""
        groups = self.groups
        for key in keys:
            groups[key][REFS] -= 1

    def evict(self) -> int:
        """Evict the least recently used unreferenced group and return its slot.

        Older groups that are still in use are moved to the most recently used end.
        """
        groups = self.groups
        for _ in range(len(groups)):
            key, group = groups.popitem(last=False)
            if group[REFS] == 0:
                return group[SLOT]
            groups[key] = group
        raise MemoryError("every group is in use")


class VllmManager:
    """vLLM's LRU manager (0.32 and later) behind the same interface, used by a single request."""

    def __init__(self, slots: int) -> None:
        from vllm.v1.kv_offload.base import ReqContext
        from vllm.v1.kv_offload.cpu.manager import CPUOffloadingManager

        self.manager, self.request = CPUOffloadingManager(slots), ReqContext("bench")
        self.manager.on_new_request(self.request)

    def put(self, keys: Sequence[bytes]) -> Any:
        return self.manager.prepare_store(keys, self.request)

    def mark_written(self, keys: Sequence[bytes]) -> None:
        self.manager.complete_store(keys, self.request)

    def get(self, keys: Sequence[bytes]) -> Any:
        for key in keys:
            self.manager.lookup(key, self.request)
        return self.manager.prepare_load(keys, self.request)

    def unref(self, keys: Sequence[bytes]) -> None:
        self.manager.complete_load(keys, self.request)


ManagerFactory = Callable[[int], ReferenceManager | VllmManager]


def choose_baseline_manager() -> tuple[ManagerFactory, str, list[str]]:
    """Return the baseline block manager's class, its display name, and hints for installing vLLM if
    it is missing.

    The baseline is vLLM's manager if installed, or else `ReferenceManager`.
    """
    try:
        VllmManager(1)
    except ImportError:
        return (
            ReferenceManager,
            "reference",
            ["vLLM is missing, so the baseline is the minimal manager: pip install vllm"],
        )
    return VllmManager, "vLLM", []


def time_baseline_operations(
    make_manager: ManagerFactory, kind: str, batch: int, slots: int, seconds: float
) -> TimedInterval:
    """Time puts of new keys into free slots, or gets that all hit, with `batch` keys per call.

    The measurement repeats for `seconds`, each time with `slots` keys and a new manager.
    """
    names = count()
    done, elapsed_s = 0, 0.0
    while elapsed_s < seconds:
        # Build the keys outside the timed section, as the pinfold side does.
        manager, keys = make_manager(slots), [next(names).to_bytes(16, "big") for _ in range(slots)]
        batches = [keys[start : start + batch] for start in range(0, slots, batch)]
        begin_cycle, end_cycle = manager.put, manager.mark_written
        if kind == "get":
            manager.put(keys)
            manager.mark_written(keys)
            begin_cycle, end_cycle = manager.get, manager.unref
        started = perf_counter()
        for part in batches:
            begin_cycle(part)
            end_cycle(part)
        elapsed_s += perf_counter() - started
        done += slots
    return TimedInterval(done, elapsed_s)
