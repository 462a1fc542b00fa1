"""Group, session and hold IDs encode their shard, and so identify the responsible directory."""

from collections import Counter

import pytest
from attrs import evolve

from pinfold.core import commands as c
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
from tests.support.directory_harness import CLIENT, World, spec_of

KEY = Key("tenant", "llama", "1", Layout(), "first", 4)


def test_the_groups_of_a_chain_lie_in_one_shard_and_chains_in_all() -> None:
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


def test_the_first_group_of_a_chain_has_one_key_however_its_root_is_said() -> None:
    assert Key("tenant", "llama", "1", Layout(), "first", 4, root="first") == KEY


def test_who_lists_one_shard_after_the_other_has_all_groups_in_order() -> None:
    ids = sorted(group_id(evolve(KEY, prefix=str(n))) for n in range(100))
    shards = [shard_of(group, 7) for group in ids]
    assert shards == sorted(shards)


def test_a_directory_refuses_what_belongs_to_another_shard_and_says_so() -> None:
    world = World(shard=1, shards=2)
    assert shard_of_session(world.session) == 1
    name = next(name for name in "ABCDEFGH" if shard_of(spec_of(name).group, 2) == 1)
    hold = world.do(c.Create(spec_of(name))).hold
    other = next(name for name in "ABCDEFGH" if shard_of(spec_of(name).group, 2) == 0)
    assert world.refused(c.Create(spec_of(other)), "WrongShard").check == "own_shard"

    foreign = SessionId(world.session & 2**51 - 1)  # the same revision, but in shard 0
    world.refused(c.Unpin(HoldId(foreign, hold.sequence, 0)), "WrongShard")
    world.refused(c.Unpin(hold), "WrongShard", foreign)
    for call in (c.KeepAlive(CLIENT, "k", foreign), c.CloseSession(CLIENT, "k", foreign)):
        answer = world.ask(call)
        assert isinstance(answer, Refused)
        assert answer.refusal.reason == "WrongShard"
    assert hold in world.state.holds


def test_no_revision_runs_into_the_shard_of_a_session() -> None:
    assert shard_of_session(session_id(4_095, 2**51 - 1)) == 4_095
    with pytest.raises(InvariantViolation, match="EPOCH-1"):
        session_id(0, 2**51)
    assert restoration.beyond(2**32 - 1) < 2**51
    with pytest.raises(WorldError, match="clock"):
        restoration.beyond(2**32)
