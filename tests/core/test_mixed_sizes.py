"""With very different block sizes, a node can still allocate all space that the directory counts as
free.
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

KIB, MIB = 2**10, 2**20
SIZES = (16 * KIB, 16 * KIB, 16 * KIB, 600 * KIB, 600 * KIB, 16 * MIB)
CAPACITY = 2**30 // SLOT_BYTES


def put(cluster: EmbeddedCluster, number: int, size: int) -> Any:
    """Put a group of up to four blocks, without payloads."""
    blocks = 1 + number % 4 if size < 16 * MIB else 1
    key = Key("t", "m", "1", Layout(), str(number), blocks)
    return cluster.call(
        "client/a",
        PutGroup(Spec(group_id(key), key, (size,) * blocks), (number,) * blocks),
        600_000,
    )


def churn(puts: int) -> tuple[list[str], float]:
    """Put groups of all sizes into one full node.

    Return the rejected orders and failed puts, and the node's average fill ratio.
    """
    refused: list[str] = []
    whole = copy_jobs._reject_order

    def fail(turn: Any, body: Any, reason: Any) -> None:
        refused.append(
            f"{reason.name} of {body.spec.slots} slots, {turn.state.slots[Tier.DRAM].free_slots} "
            "were free"
        )
        whole(turn, body, reason)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_jobs, "_reject_order", fail)
        cluster = Cluster(
            tiers=((Tier.DRAM, CAPACITY),),
            directory={"high": 1_000, "low": 950},
            cluster={"checks": False, "with_bytes": False, "group_slots": 16 * MIB // SLOT_BYTES},
        )
        chance, filled = Random(1), []
        for number in range(puts):
            done = put(cluster, number, chance.choice(SIZES))
            if not isinstance(done, Done):
                refused.append(str(done))
            if number > puts // 2:
                filled.append(cluster.node("n1").state.slots[Tier.DRAM].used / CAPACITY)
        cluster.check()
        assert cluster.findings() == []
    return refused, sum(filled) / len(filled)


def test_a_node_is_filled_by_all_sizes_and_keeps_its_word() -> None:
    refused, filled = churn(3_000)
    assert refused == []
    assert filled >= 0.85


def test_if_each_group_had_to_lie_in_one_piece_it_would_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    take = allocator.allocate_slots

    def in_one_piece(slots: Any, count: int) -> Any:
        taken = take(slots, count)
        return taken if taken is None or len(taken[1]) < 2 else None

    monkeypatch.setattr("pinfold.core.node.context.allocate_slots", in_one_piece)
    assert churn(1_000)[0]
