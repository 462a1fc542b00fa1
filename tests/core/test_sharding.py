"""Group, session and hold IDs encode their shard, and so identify the responsible directory."""

from collections import Counter

import pytest
from attrs import evolve

from pinfold.core import commands as commands
from pinfold.core.answers import Refused
from pinfold.core.directory.recovery import restoration
from pinfold.core.errors import InvariantViolation, WorldError
from pinfold.core.ids import (
    HoldId,
    Key,
    Layout,
    SessionId,
    group_id,
    session_id,
    shard_of,
    shard_of_session,
)
from tests.support.directory_harness import CLIENT, DirectoryHarness, make_spec

KEY = Key("tenant", "llama", "1", Layout(), "first", 4)


def test_each_prompts_chunks_use_one_shard_and_prompts_spread_evenly() -> None:
    later = [
        evolve(KEY, prefix=f"later {n}", root="first", model=f"m{n}", layers=(n, n + 1))
        for n in range(50)
    ]
    ids = {group_id(key) for key in (KEY, *later)}
    assert len(ids) == 51
    assert len({group[:2] for group in ids}) == 1
    counts = Counter(shard_of(group_id(evolve(KEY, prefix=str(n))), 8) for n in range(4_000))
    assert sorted(counts) == list(range(8))
    assert 0.8 * 500 < min(counts.values()) <= max(counts.values()) < 1.2 * 500


def test_first_chunk_key_is_its_own_root_by_default() -> None:
    assert Key("tenant", "llama", "1", Layout(), "first", 4, root="first") == KEY


def test_shards_partition_group_ids_in_sorted_order() -> None:
    ids = sorted(group_id(evolve(KEY, prefix=str(n))) for n in range(100))
    shards = [shard_of(group, 7) for group in ids]
    assert shards == sorted(shards)


def test_directory_refuses_ids_of_another_shard() -> None:
    world = DirectoryHarness(shard=1, shards=2)
    assert shard_of_session(world.session) == 1
    name = next(name for name in "ABCDEFGH" if shard_of(make_spec(name).group, 2) == 1)
    hold = world.execute(commands.Create(make_spec(name))).hold
    other = next(name for name in "ABCDEFGH" if shard_of(make_spec(name).group, 2) == 0)
    assert (
        world.expect_refusal(commands.Create(make_spec(other)), "WrongShard").check == "own_shard"
    )

    foreign = SessionId(world.session & 2**51 - 1)  # the same revision, but in shard 0
    world.expect_refusal(commands.Unpin(HoldId(foreign, hold.sequence, 0)), "WrongShard")
    world.expect_refusal(commands.Unpin(hold), "WrongShard", foreign)
    for call in (
        commands.KeepAlive(CLIENT, "k", foreign),
        commands.CloseSession(CLIENT, "k", foreign),
    ):
        response = world.send_request(call)
        assert isinstance(response, Refused)
        assert response.refusal.reason == "WrongShard"
    assert hold in world.state.holds


def test_revision_cannot_overflow_into_shard_bits() -> None:
    assert shard_of_session(session_id(4_095, 2**51 - 1)) == 4_095
    with pytest.raises(InvariantViolation, match="EPOCH-1"):
        session_id(0, 2**51)
    assert restoration.revision_upper_bound_for_time(2**32 - 1) < 2**51
    with pytest.raises(WorldError, match="clock"):
        restoration.revision_upper_bound_for_time(2**32)
