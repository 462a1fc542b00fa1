"""Tenant isolation: other tenants' groups appear not to exist, and sessions are per tenant."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import Created, Explained, Refused, SessionOpened, SessionTaken
from pinfold.core.events import ForTenant
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, GroupId, Peer, SessionId, group_id
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_spec,
)

TENANT_CLIENT = Peer("client/stranger")
OWNER_TENANT = "t"
"""The tenant of all groups that `DirectoryHarness` creates."""


class TwoTenants(DirectoryHarness):
    """A world in which tenant `t` has put group A, and tenant `x` has a session."""

    def __init__(self) -> None:
        super().__init__()
        self.put("A")
        opened = self.send_as_tenant("x", commands.OpenSession(TENANT_CLIENT, "x", "job"))
        assert isinstance(opened, SessionOpened)
        self.tenant_session = opened.session
        self.number = 0

    def send_as_tenant(self, tenant: str, event: Any) -> Any:
        """Send `event` on behalf of `tenant`. Return the response, or None if there is none yet."""
        replies = self.step(ForTenant(tenant, event)).reply
        return replies[0].message.answer if replies else None

    def run_tenant_command(self, body: Any, tenant: str = "x") -> Any:
        self.number += 1
        return self.send_as_tenant(
            tenant,
            commands.Command(TENANT_CLIENT, self.tenant_session, self.number, self.number, body),
        )


@pytest.fixture(name="world")
def two_tenants_fixture() -> TwoTenants:
    return TwoTenants()


def normalize_response(answer: Any, group_id: GroupId) -> str:
    """Format a response without the group ID, revision and sequence number, for comparison."""
    return re.sub(r"(revision|sequence)=\d+", "", repr(answer).replace(repr(group_id), "IT"))


BODIES: dict[str, Callable[[GroupId], Any]] = {
    "pin": commands.Pin,
    "pin_prefix": lambda group: commands.PinPrefix((group,)),
    "pin_each": lambda group: commands.PinPrefix((group,), prefix=False),
    "ref": commands.Ref,
    "move": lambda group: commands.Move(group, N2),
    "cancel_move": lambda group: commands.CancelMove(group, NO_COPY),
    "replicate": lambda group: commands.Replicate(group, N2),
    "drop_replica": lambda group: commands.DropReplica(group, NO_COPY),
    "evict": commands.Evict,
    "evict_later": lambda group: commands.Evict(group, wait=True),
}
QUERIES: dict[str, Callable[[GroupId], Any]] = {
    "locate": lambda group: commands.Locate(TENANT_CLIENT, "q", (group,)),
    "describe": lambda group: commands.Describe(TENANT_CLIENT, "q", group),
    "explain": lambda group: commands.Explain(
        TENANT_CLIENT, "q", SessionId(0), commands.Evict(group)
    ),
    "readable": lambda group: commands.Await(
        TENANT_CLIENT, "q", "readable", group, timeout_ms=1_000
    ),
    "settled": lambda group: commands.Await(TENANT_CLIENT, "q", "settled", group, timeout_ms=1_000),
    "gone": lambda group: commands.Await(TENANT_CLIENT, "q", "gone", group, timeout_ms=1_000),
}


@pytest.mark.parametrize("body", BODIES)
def test_command_treats_other_tenants_group_as_missing(world: TwoTenants, body: str) -> None:
    before = world.state.copy()
    existing = group_id_of("A")
    missing = group_id_of("never put")
    answers = [
        normalize_response(world.run_tenant_command(BODIES[body](group)), group)
        for group in (existing, missing)
    ]
    assert answers[0] == answers[1]
    world.assert_unchanged(before, ignore=("answers", "progress"))
    assert world.state.counters["groups_of_others"] == 1


@pytest.mark.parametrize("query", QUERIES)
def test_query_treats_other_tenants_group_as_missing(world: TwoTenants, query: str) -> None:
    existing = group_id_of("A")
    missing = group_id_of("never put")
    answers = [
        normalize_response(world.send_as_tenant("x", QUERIES[query](group)), group)
        for group in (existing, missing)
    ]
    assert answers[0] == answers[1]
    assert (
        normalize_response(world.send_as_tenant(OWNER_TENANT, QUERIES[query](existing)), existing)
        != answers[0]
    )


def test_tenant_can_use_its_own_groups(world: TwoTenants) -> None:
    for make in (BODIES["pin"], BODIES["ref"], BODIES["replicate"]):
        assert not isinstance(
            world.run_tenant_command(make(group_id_of("A")), OWNER_TENANT), Refused
        )
    assert isinstance(
        world.run_tenant_command(commands.Create(make_spec("B")), OWNER_TENANT), Created
    )


def test_create_for_other_tenant_is_forbidden(world: TwoTenants) -> None:
    refusal = world.run_tenant_command(commands.Create(make_spec("B"))).refusal
    assert (refusal.reason, refusal.check) == ("Forbidden", "own_tenant")
    assert group_id_of("B") not in world.state.groups


def test_list_returns_only_own_tenants_groups(world: TwoTenants) -> None:
    for asked in ("", OWNER_TENANT):
        assert (
            world.send_as_tenant("x", commands.ListGroups(TENANT_CLIENT, "q", tenant=asked)).groups
            == ()
        )
        assert (
            len(
                world.send_as_tenant(
                    OWNER_TENANT, commands.ListGroups(TENANT_CLIENT, "q", tenant=asked)
                ).groups
            )
            == 1
        )


@pytest.mark.parametrize("field", ["request", "block"])
def test_filtered_list_does_not_reveal_another_tenants_name(world: TwoTenants, field: str) -> None:
    world.put("B", request="B0")

    def list_groups(tenant: str, name: str) -> Any:
        query = commands.ListGroups(TENANT_CLIENT, "q", **{field: name})
        return world.send_as_tenant(tenant, query)

    assert len(list_groups(OWNER_TENANT, "B0").groups) == 1
    assert list_groups("x", "B0") == list_groups("x", "unused")


def put_as_tenant(world: DirectoryHarness, tenant: str, name: str) -> GroupId:
    spec = make_spec(name)
    key = evolve(spec.key, tenant=tenant)
    spec = evolve(spec, key=key, group=group_id(key))
    created = world.execute(commands.Create(spec, N1))
    world.report_write_verified(created.copy, MANIFEST)
    world.execute(commands.Unpin(created.hold))
    return spec.group


def list_pages(world: DirectoryHarness, tenant: str, **options: Any) -> list[Any]:
    """Return the group IDs, `more` and the cursor of each page."""
    pages = []
    after = GroupId(b"")
    while not pages or pages[-1][1]:
        query = commands.ListGroups(TENANT_CLIENT, "q", after, **options)
        page = world.step(ForTenant(tenant, query)).reply[0].message.answer
        pages.append(([line.group for line in page.groups], page.more, page.last))
        after = page.last
    return pages


@pytest.mark.parametrize("options", [{}, {"limit": 1}, {"model": "other"}, {"node": N1}])
@pytest.mark.parametrize("own_count", [0, 1, 5])
def test_pages_do_not_depend_on_other_tenants_groups(own_count: int, options: Any) -> None:
    world = DirectoryHarness(list_look_max=2)
    own = [put_as_tenant(world, "x", f"own{number}") for number in range(own_count)]
    alone = list_pages(world, "x", **options)
    listed = [group for groups, _, _ in alone for group in groups]
    assert listed == ([] if "model" in options else sorted(own))

    for number in range(20):
        world.put(f"other{number}")
    assert list_pages(world, "x", **options) == alone

    world.restart()
    assert list_pages(world, "x", **options) == alone


def test_tenant_without_groups_takes_no_memory_for_listings() -> None:
    world = DirectoryHarness()
    world.put("A")
    group = put_as_tenant(world, "x", "own")
    world.execute(commands.Evict(group))
    world.report_freed(world.state.copies[group][0].id)
    world.advance(60_000)
    assert list_pages(world, "x") == [([], False, b"")]
    assert list(world.state.tenant_groups) == [OWNER_TENANT]


def test_session_names_are_scoped_to_tenant(world: TwoTenants) -> None:
    same = commands.OpenSession(CLIENT, "y", "job")
    assert isinstance(world.send_as_tenant("x", same), SessionTaken)
    opened = world.send_as_tenant("y", same)
    assert isinstance(opened, SessionOpened)
    assert world.tenant_session in world.state.sessions, "the other tenant's session must survive"


def test_tenant_cannot_drain_node_or_run_explain_as_other_session(world: TwoTenants) -> None:
    assert world.run_tenant_command(commands.Drain(N1)).refusal.reason == "Forbidden"
    assert not world.state.nodes[N1].draining
    ask = commands.Explain(TENANT_CLIENT, "q", world.session, commands.Ref(group_id_of("A")))
    assert world.send_as_tenant(OWNER_TENANT, ask).refusal.reason == "Forbidden"
    assert isinstance(
        world.send_as_tenant(OWNER_TENANT, evolve(ask, session=world.tenant_session)), Explained
    )


def test_status_hides_stuck_node_operations_from_tenants(world: TwoTenants) -> None:
    world.state.membership.links[N1].stuck = ("guard 1 of client/a",)
    ask = commands.Status(TENANT_CLIENT, "q")
    assert [line.stuck for line in world.send_as_tenant(OWNER_TENANT, ask).nodes] == [(), ()]
    assert [line.stuck for line in world.send_request(ask).nodes] == [("guard 1 of client/a",), ()]


def test_write_rate_limit_refuses_creates_but_does_not_count_dry_runs() -> None:
    world = DirectoryHarness(N1)
    world.execute(commands.SetLimits("t", write_bytes_per_s=4_096))
    world.tick(100)  # accumulate the burst allowance
    assert (
        world.run_query(
            commands.Explain(CLIENT, "x", world.session, commands.Create(make_spec("X")))
        ).refusal
        is None
    )
    world.put("A")
    assert (
        world.expect_refusal(commands.Create(make_spec("B")), "RateLimited").retry_after_ms == 900
    )
    assert (
        world.expect_refusal(
            commands.Create(make_spec("C"), wait=True), "RateLimited"
        ).retry_after_ms
        == 1_900
    )


def test_drain_names_no_hold_to_a_tenant(world: TwoTenants) -> None:
    world.put("held", N1)
    world.pin("held")
    for node in world.state.nodes:
        world.execute(commands.Drain(node))
    world.tick()
    wait = commands.Await(TENANT_CLIENT, "q", "drained", node=N1)
    status = commands.Status(TENANT_CLIENT, "s")
    assert world.send_request(wait).waiting_for
    assert not world.send_as_tenant("x", wait).waiting_for
    assert world.send_request(status).nodes[0].blocking_hold
    assert not world.send_as_tenant("x", status).nodes[0].blocking_hold


def test_wait_for_drain_reveals_nothing_about_a_foreign_group(world: TwoTenants) -> None:
    world.execute(commands.Drain(N2))
    wait = commands.Await(TENANT_CLIENT, "q", "drained", group_id_of("A"), node=N2)
    answer = world.send_as_tenant("x", wait)
    assert (answer.outcome, answer.state, answer.epoch) == ("drained", -1, 0)
