"""The exact findings of an audit, for each role of a copy and each state of a group."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.audit import Finding, audit_cluster, audit_recorded_copies, find_unfinished_work
from pinfold.core.directory import Directory
from pinfold.core.directory.state import Copy, DirectoryState, Group
from pinfold.core.ids import CopyId, Role, State, Tier
from pinfold.core.reports import Condition
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)

A = group_id_of("A")
FIRST, SECOND = CopyId(0, 1, 0), CopyId(0, 2, 0)
GOOD = make_inventory_entry(FIRST)
WRONG = make_inventory_entry(FIRST, manifest=OTHER_MANIFEST)
RESERVED = make_inventory_entry(FIRST, Condition.RESERVED)


def make_state(role: Role, absent: bool = False, **group: Any) -> DirectoryState:
    """Return a state in which n1 has a copy of A in `role`, followed by a replica."""
    state = Directory.blank("test")
    state.groups[A] = evolve(Group(A, make_spec("A"), State.LOCAL, manifest=MANIFEST), **group)
    state.copies[A] = (
        Copy(FIRST, N1, False, Tier.DRAM, role, 1, absent=absent),
        Copy(SECOND, N1, False, Tier.DRAM, Role.REPLICA, 1),
    )
    state.copies_at[N1] = {FIRST: A, SECOND: A}
    return state


def summarize(findings: Any) -> list[tuple[str, str]]:
    return [(finding.kind, finding.invariant) for finding in findings]


@pytest.mark.parametrize(
    ("role", "entry", "expected"),
    [
        (Role.AUTHORITATIVE, GOOD, []),
        (Role.AUTHORITATIVE, None, [("missing_copy", "COPY-2")]),
        (Role.AUTHORITATIVE, RESERVED, [("violation", "COPY-2")]),
        (Role.AUTHORITATIVE, WRONG, [("violation", "COPY-1")]),
        (Role.REPLICA, WRONG, [("violation", "COPY-1")]),
        (Role.RETIRING, None, [("missing_copy", "MOVE-2")]),
        (Role.RETIRING, RESERVED, [("violation", "COPY-2")]),
        (Role.RETIRING, WRONG, []),
        (Role.INCOMING, None, []),
        (Role.FREEING, None, []),
    ],
)
def test_recorded_copy_is_audited_by_its_role(role: Role, entry: Any, expected: list[Any]) -> None:
    stored = {FIRST: entry} if entry else {}
    *findings, last = audit_recorded_copies(make_state(role), N1, stored)
    assert summarize(findings) == expected
    assert last == Finding("missing_copy", "COPY-2", "n1 lacks c0.2.0, which is REPLICA")


def test_absent_damaged_and_unlisted_copies_are_not_audited() -> None:
    state = make_state(Role.AUTHORITATIVE, absent=True)
    state.copies_at[N1][CopyId(0, 3, 0)] = group_id_of("B")
    assert list(audit_recorded_copies(state, N1, {}, damaged={SECOND})) == []
    assert list(audit_recorded_copies(state, N2, {})) == []


@pytest.mark.parametrize("leaving", [False, True])
@pytest.mark.parametrize("state", State)
def test_only_local_and_remote_groups_that_stay_are_settled(state: State, leaving: bool) -> None:
    is_settled = state in (State.LOCAL, State.REMOTE) and not leaving
    findings = find_unfinished_work(make_state(Role.AUTHORITATIVE, state=state, leaving=leaving))
    assert summarize(findings) == ([] if is_settled else [("unsettled", "LIVE-1")])


@pytest.mark.parametrize(
    ("role", "absent", "status"),
    [
        (Role.INCOMING, False, "INCOMING"),
        (Role.RETIRING, False, "RETIRING"),
        (Role.FREEING, False, "FREEING"),
        (Role.REPLICA, True, "absent"),
    ],
)
def test_transient_or_absent_copy_is_unfinished(role: Role, absent: bool, status: str) -> None:
    assert list(find_unfinished_work(make_state(role, absent))) == [
        Finding("passing", "LIVE-1", f"c0.1.0 at n1 is {status}")
    ]


def test_cluster_audit_collects_the_findings_of_all_nodes() -> None:
    world = DirectoryHarness()
    sealed = world.put("A")
    lost = world.put("B", N2)
    written = world.create("C")
    world.execute(commands.Unpin(world.pin("A")))
    inventories = {
        N1: [
            GOOD,
            make_inventory_entry(sealed, slots=2),
            make_inventory_entry(written.copy, Condition.RESERVED, slots=2),
        ],
        N2: [],
        N3: [make_inventory_entry(lost)],
    }
    stored = [
        ("orphan_copy", "CAP-1"),
        ("violation", "CAP-1"),
        ("missing_copy", "COPY-2"),
        ("orphan_copy", "CAP-1"),
    ]
    findings = audit_cluster(world.state, inventories, world.config)
    assert summarize(findings) == [*stored, ("leaked_hold", "HOLD-2"), ("unsettled", "LIVE-1")]
    findings = audit_cluster(world.state, inventories, world.config, holds_expected=True)
    assert summarize(findings) == [*stored, ("unsettled", "LIVE-1")]
    assert findings[1].what == f"{sealed} has 2 slots at n1, 1 in the record"
