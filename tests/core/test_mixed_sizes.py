"""Test that very different block sizes do not fragment a node's memory.

The node must be able to allocate all space that the directory counts as free.
"""

from random import Random
from typing import Any

import pytest

from pinfold.core.client.calls import Done, PutGroup
from pinfold.core.commands import Spec
from pinfold.core.ids import SLOT_BYTES, Key, Layout, Tier, group_id
from pinfold.core.node import allocator, copy_jobs
from pinfold.embedded import EmbeddedCluster
from tests.cases.embedded_world import Cluster

KIB = 2**10
MIB = 2**20
SIZES = (16 * KIB, 16 * KIB, 16 * KIB, 600 * KIB, 600 * KIB, 16 * MIB)
CAPACITY = 2**30 // SLOT_BYTES


def put_sized_group(cluster: EmbeddedCluster, number: int, size: int) -> Any:
    """Put a group of up to four blocks, without payloads."""
    blocks = 1 + number % 4 if size < 16 * MIB else 1
    key = Key("t", "m", "1", Layout(), str(number), blocks)
    return cluster.call(
        "client/a",
        PutGroup(Spec(group_id(key), key, (size,) * blocks), (number,) * blocks),
        600_000,
    )


def run_mixed_puts(puts: int) -> tuple[list[str], float]:
    """Put groups of all sizes into one full node.

    Return the rejected orders and failed puts, and the node's average fill ratio.
    """
    refused: list[str] = []
    reject_order = copy_jobs._reject_order

    def record_rejection(ctx: Any, body: Any, reason: Any) -> None:
        refused.append(
            f"{reason.name} of {body.spec.slots} slots, {ctx.state.slots[Tier.DRAM].free_slots} "
            "were free"
        )
        reject_order(ctx, body, reason)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_jobs, "_reject_order", record_rejection)
        cluster = Cluster(
            tiers=((Tier.DRAM, CAPACITY),),
            directory={"high": 1_000, "low": 950},
            cluster={"checks": False, "with_bytes": False, "group_slots": 16 * MIB // SLOT_BYTES},
        )
        rng = Random(1)
        fill_ratios = []
        for number in range(puts):
            reply = put_sized_group(cluster, number, rng.choice(SIZES))
            if not isinstance(reply, Done):
                refused.append(str(reply))
            if number > puts // 2:
                fill_ratios.append(cluster.node("n1").state.slots[Tier.DRAM].used / CAPACITY)
        cluster.check()
        assert cluster.findings() == []
    return refused, sum(fill_ratios) / len(fill_ratios)


def test_mixed_block_sizes_fill_node_without_rejected_orders() -> None:
    refused, fill_ratio = run_mixed_puts(3_000)
    assert refused == []
    assert fill_ratio >= 0.85


def test_mixed_size_puts_fail_if_slots_must_be_contiguous(monkeypatch: pytest.MonkeyPatch) -> None:
    allocate = allocator.allocate_slots

    def allocate_contiguous(slots: Any, count: int) -> Any:
        allocation = allocate(slots, count)
        return allocation if allocation is None or len(allocation[1]) < 2 else None

    monkeypatch.setattr("pinfold.core.node.context.allocate_slots", allocate_contiguous)
    assert run_mixed_puts(1_000)[0]
