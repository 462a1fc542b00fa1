"""Helpers for tests of the storage I/O executors: sample copies, operations and polling."""

import select
from time import monotonic
from typing import Any

from pinfold.backends.tiers.executor import InlineExecutor, ThreadedExecutor
from pinfold.core.effects import CloneInstance, Instance, StoreBlocks
from pinfold.core.events import Completion
from pinfold.core.ids import CopyId, NodeName, Runs, Tier
from pinfold.testing.samples import Sample, make_sample

STORE = NodeName("store")
Work = InlineExecutor | ThreadedExecutor


def at(copy: CopyId, tier: Tier, slots: Runs = ()) -> Instance:
    return Instance(copy, tier, slots, STORE if tier is Tier.REMOTE_SSD else NodeName(""))


def dram(number: int, first_slot: int = 0) -> Sample:
    return make_sample(number, (100, 60), slots=(first_slot, first_slot + 1), tier=Tier.DRAM)


def settle(work: Work, count: int) -> list[Completion]:
    """Poll until `count` completions have arrived, and return them."""
    done: list[Completion] = []
    ends = monotonic() + 20
    while len(done) < count:
        assert monotonic() < ends, f"timed out with only these completions: {done}"
        if isinstance(work, ThreadedExecutor):
            select.select([work], [], [], 1)
        done += work.poll()
    return done


def do(work: Work, effect: Any) -> Completion:
    work.submit(effect)
    (completion,) = settle(work, 1)
    return completion


def clone(number: int, one: Sample) -> CloneInstance:
    return CloneInstance(number, one.instance, at(one.copy, Tier.SSD), one.spec, one.manifest)


def ssd_store(number: int, job: int) -> StoreBlocks:
    one = make_sample(number)
    return StoreBlocks(job, one.instance, one.spec, one.blocks, one.checksums, one.data)
