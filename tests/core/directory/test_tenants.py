"""Tenant isolation: other tenants' groups appear not to exist, and sessions are per tenant."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import commands as c
from pinfold.core.answers import Created, Explained, Refused, SessionOpened, SessionTaken
from pinfold.core.events import ForTenant
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, GroupId, Peer, SessionId
from tests.support.directory_harness import CLIENT, N1, N2, World, id_of, spec_of

STRANGER = Peer("client/stranger")
MINE = "t"
"""The tenant of all groups that `World` creates."""


class TwoTenants(World):
    """A world in which tenant `t` has put group A, and tenant `x` has a session."""

    def __init__(self) -> None:
        super().__init__()
        self.put("A")
        opened = self.said("x", c.OpenSession(STRANGER, "x", "job"))
        assert isinstance(opened, SessionOpened)
        self.theirs = opened.session
        self.number = 0

    def said(self, tenant: str, event: Any) -> Any:
        """Send `event` on behalf of `tenant`. Return the response, or None if there is none yet."""
        replies = self.step(ForTenant(tenant, event)).reply
        return replies[0].message.answer if replies else None

    def does(self, body: Any, tenant: str = "x") -> Any:
        self.number += 1
        return self.said(tenant, c.Command(STRANGER, self.theirs, self.number, self.number, body))


@pytest.fixture
def world() -> TwoTenants:
    return TwoTenants()


def same_words(answer: Any, named: GroupId) -> str:
    """Format a response without the group ID, revision and sequence number, for comparison."""
    return re.sub(r"(revision|sequence)=\d+", "", repr(answer).replace(repr(named), "IT"))


BODIES: dict[str, Callable[[GroupId], Any]] = {
    "pin": c.Pin,
    "pin_prefix": lambda group: c.PinPrefix((group,)),
    "pin_each": lambda group: c.PinPrefix((group,), prefix=False),
    "ref": c.Ref,
    "move": lambda group: c.Move(group, N2),
    "cancel_move": lambda group: c.CancelMove(group, NO_COPY),
    "replicate": lambda group: c.Replicate(group, N2),
    "drop_replica": lambda group: c.DropReplica(group, NO_COPY),
    "evict": c.Evict,
    "evict_later": lambda group: c.Evict(group, wait=True),
}
QUERIES: dict[str, Callable[[GroupId], Any]] = {
    "locate": lambda group: c.Locate(STRANGER, "q", (group,)),
    "describe": lambda group: c.Describe(STRANGER, "q", group),
    "explain": lambda group: c.Explain(STRANGER, "q", SessionId(0), c.Evict(group)),
    "readable": lambda group: c.Await(STRANGER, "q", "readable", group, timeout_ms=1_000),
    "settled": lambda group: c.Await(STRANGER, "q", "settled", group, timeout_ms=1_000),
    "gone": lambda group: c.Await(STRANGER, "q", "gone", group, timeout_ms=1_000),
}


@pytest.mark.parametrize("body", BODIES)
def test_a_command_on_another_tenant_s_group_is_answered_as_one_on_none(
    world: TwoTenants, body: str
) -> None:
    before = world.state.copy()
    there, nowhere = id_of("A"), id_of("never put")
    answers = [same_words(world.does(BODIES[body](group)), group) for group in (there, nowhere)]
    assert answers[0] == answers[1]
    world.same(before, but=("answers", "progress"))
    assert world.state.counters["groups_of_others"] == 1


@pytest.mark.parametrize("query", QUERIES)
def test_a_question_about_another_tenant_s_group_is_answered_as_one_about_none(
    world: TwoTenants, query: str
) -> None:
    there, nowhere = id_of("A"), id_of("never put")
    answers = [
        same_words(world.said("x", QUERIES[query](group)), group) for group in (there, nowhere)
    ]
    assert answers[0] == answers[1]
    assert same_words(world.said(MINE, QUERIES[query](there)), there) != answers[0]


def test_with_its_own_groups_a_tenant_may_do_everything(world: TwoTenants) -> None:
    for make in (BODIES["pin"], BODIES["ref"], BODIES["replicate"]):
        assert not isinstance(world.does(make(id_of("A")), MINE), Refused)
    assert isinstance(world.does(c.Create(spec_of("B")), MINE), Created)


def test_nobody_writes_for_another_tenant(world: TwoTenants) -> None:
    refusal = world.does(c.Create(spec_of("B"))).refusal
    assert (refusal.reason, refusal.check) == ("Forbidden", "own_tenant")
    assert id_of("B") not in world.state.groups


def test_a_list_has_only_its_own_groups(world: TwoTenants) -> None:
    for asked in ("", MINE):
        assert world.said("x", c.ListGroups(STRANGER, "q", tenant=asked)).groups == ()
        assert len(world.said(MINE, c.ListGroups(STRANGER, "q", tenant=asked)).groups) == 1


def test_a_session_s_name_is_its_tenant_s_own(world: TwoTenants) -> None:
    same = c.OpenSession(CLIENT, "y", "job")
    assert isinstance(world.said("x", same), SessionTaken)
    opened = world.said("y", same)
    assert isinstance(opened, SessionOpened)
    assert world.theirs in world.state.sessions, "the other tenant's session must survive"


def test_whoever_has_one_tenant_s_key_drains_no_node_and_asks_for_nobody_else_s_session(
    world: TwoTenants,
) -> None:
    assert world.does(c.Drain(N1)).refusal.reason == "Forbidden"
    assert not world.state.nodes[N1].draining
    ask = c.Explain(STRANGER, "q", world.session, c.Ref(id_of("A")))
    assert world.said(MINE, ask).refusal.reason == "Forbidden"
    assert isinstance(world.said(MINE, evolve(ask, session=world.theirs)), Explained)


def test_a_status_names_nobody_else_s_guards(world: TwoTenants) -> None:
    world.state.links[N1].stuck = ("guard 1 of client/a",)
    ask = c.Status(STRANGER, "q")
    assert [line.stuck for line in world.said(MINE, ask).nodes] == [(), ()]
    assert [line.stuck for line in world.ask(ask).nodes] == [("guard 1 of client/a",), ()]


def test_a_dry_run_uses_no_write_bandwidth_and_an_older_client_gets_a_reason_that_it_retries() -> (
    None
):
    """An older client, whose `Create` has no `wait`, gets `NoSpace`, which it knows to retry."""
    world = World(N1)
    world.do(c.SetLimits("t", write_bytes_per_s=4_096))
    world.tick(100)  # accumulate the burst allowance
    assert (
        world.query(c.Explain(CLIENT, "x", world.session, c.Create(spec_of("X")))).refusal is None
    )
    world.put("A")
    assert world.refused(c.Create(spec_of("B")), "NoSpace").retry_after_ms == 900
    assert world.refused(c.Create(spec_of("C"), wait=True), "RateLimited").retry_after_ms == 1_900
