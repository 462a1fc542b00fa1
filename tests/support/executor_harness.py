"""Helpers for tests of the storage I/O executors: sample copies, operations and polling."""

import select
from typing import Any

from pinfold.backends.tiers.executor import InlineExecutor, ThreadedExecutor
from pinfold.core.effects import CloneInstance, Instance, StoreBlocks
from pinfold.core.events import Completion
from pinfold.core.ids import CopyId, NodeName, Runs, Tier
from pinfold.testing.samples import Sample, make_sample
from tests.support.waiting import wait_until

STORE = NodeName("store")
AnyExecutor = InlineExecutor | ThreadedExecutor


def make_tier_instance_of_copy(copy: CopyId, tier: Tier, slots: Runs = ()) -> Instance:
    return Instance(copy, tier, slots, STORE if tier is Tier.REMOTE_SSD else NodeName(""))


def make_sample_copy_in_dram(number: int, first_slot: int = 0) -> Sample:
    return make_sample(number, (100, 60), slots=(first_slot, first_slot + 1), tier=Tier.DRAM)


def wait_for_completions(executor: AnyExecutor, count: int) -> list[Completion]:
    """Poll until `count` completions have arrived, and return them."""
    done: list[Completion] = []

    def collect() -> bool:
        done.extend(executor.poll())  # first, because an inline transfer signals no descriptor
        if len(done) < count and isinstance(executor, ThreadedExecutor):
            select.select([executor], [], [], 1)
        return len(done) >= count

    wait_until(collect, f"{count} jobs have completed", pause_s=0)
    return done


def run_operation(executor: AnyExecutor, effect: Any) -> Completion:
    executor.submit(effect)
    (completion,) = wait_for_completions(executor, 1)
    return completion


def make_copy_to_ssd_operation(number: int, sample: Sample) -> CloneInstance:
    return CloneInstance(
        number,
        sample.instance,
        make_tier_instance_of_copy(sample.copy, Tier.SSD),
        sample.spec,
        sample.manifest,
    )


def make_ssd_write(number: int, job: int) -> StoreBlocks:
    sample = make_sample(number)
    return StoreBlocks(
        job, sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data
    )
