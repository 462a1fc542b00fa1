"""The reference model rejects a wrong eviction, deletion or refusal, and accepts each exception."""

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import CopyLine, Described, DrainAccepted, NodeLine, StatusReport
from pinfold.core.errors import Refusal
from pinfold.core.ids import AUTHORITATIVE, EVICTING, LOCAL, NO_COPY, Cause, CopyId, Reason, Tier
from pinfold.core.reports import Part, Symptom
from pinfold.verify.reference import Reference, View, data, refusals, removals
from pinfold.verify.reference.context import Call
from pinfold.verify.reference.state import AwaitedCopy, Entry, Host
from tests.support.directory_harness import CLIENT, MANIFEST, N1, N2, N3, STORE, make_spec
from tests.support.rule_verdicts import CONFIG, find_violation

NOW = 2 * CONFIG.absent_limit_ms
LONG_AGO = NOW - CONFIG.absent_limit_ms
HOST = Host(0, 0, (), seen_at=NOW, draining_since=NOW)
DRAINING = HOST._replace(is_draining=True)
OVERDUE = DRAINING._replace(draining_since=LONG_AGO)


def make_line(name, **fields):
    line = NodeLine(name, "", 1, True, True, False, name == STORE, 100, 0, 0, 0, (), ())
    return evolve(line, **fields)


def make_group(*locations, spec=None):
    copies = tuple(
        CopyLine(CopyId(0, 1, number), name, Tier.DRAM, AUTHORITATIVE, False, 0, name == STORE)
        for number, name in enumerate(locations)
    )
    return Described(
        spec or make_spec("g"),
        LOCAL,
        1,
        1,
        Reason.NONE,
        MANIFEST,
        NO_COPY,
        NO_COPY,
        Cause.CALLER,
        False,
        copies,
        (),
        0,
        0,
    )


def make_view(lines, groups):
    status = StatusReport(tuple(lines), 0, len(groups), 0, NOW, "", ())
    return View(1, status, {group.spec.group: group for group in groups}, lambda *_: True)


def make_model(hosts, lines, groups=()):
    view = make_view(lines, groups)
    entries = dict.fromkeys(view.groups, Entry(write=1))
    return Reference(CONFIG, view, hosts=dict(hosts), entries=entries)


def judge_eviction(model, reason, lines_after=None):
    """Return the violation in evicting the model's first group."""
    old, *others = model.view.groups.values()
    lines = model.view.status.nodes if lines_after is None else lines_after
    view = make_view(lines, [evolve(old, state=EVICTING, reason=reason), *others])
    return find_violation(removals.check_removal, model, old, view)


# Evictions.

SOURCE = make_line(N1, draining=True)
MISSING = make_line(N2, alive=False, ready=False)


@pytest.mark.parametrize(
    ("hosts", "lines", "is_allowed"),
    [
        ({}, [MISSING], False),
        ({N1: OVERDUE}, [MISSING], True),
        ({N3: OVERDUE}, [MISSING], True),
        ({}, [], True),
        ({}, [make_line(N2, ready=False)], True),
        ({}, [evolve(MISSING, capacity=0)], True),
        ({N2: DRAINING}, [MISSING], True),
        ({N2: HOST._replace(seen_at=LONG_AGO)}, [MISSING], True),
        ({N2: HOST._replace(has_refused_drain=True)}, [MISSING], True),
    ],
)
def test_drain_waits_for_a_node_that_may_return_and_take_a_group(hosts, lines, is_allowed):
    group = make_group(N1, N3)
    model = make_model({N1: DRAINING, N2: HOST} | hosts, [SOURCE, *lines], [group])
    expected = "" if is_allowed else "DRAIN-1: a drain does not wait for n2"
    assert judge_eviction(model, Reason.DRAINED) == expected
    deferral = removals.check_unrequested_deferral
    assert find_violation(deferral, model, group.spec.group, model.view) == expected


SPILLING = DRAINING._replace(stores=("unlisted", STORE))
HURRIED = SPILLING._replace(is_hurried=True)
SYMPTOMS = tuple(Symptom(Part.STORE, name, "") for name in SPILLING.stores)
FAILING = [evolve(SOURCE, symptoms=SYMPTOMS), make_line(STORE)]
HEALTHY = [SOURCE, make_line(STORE)]
FULL = [FAILING[0], make_line(STORE, used=99)]


@pytest.mark.parametrize("reason", [Reason.DRAINED, Reason.EVICTED])
@pytest.mark.parametrize(
    ("hosts", "before", "after", "is_allowed"),
    [
        ({}, FAILING, FAILING, False),
        ({N1: HURRIED}, FAILING, FAILING, True),
        ({N3: HURRIED}, FAILING, FAILING, True),
        ({N1: SPILLING._replace(draining_since=LONG_AGO)}, FAILING, FAILING, True),
        ({}, HEALTHY, FAILING, True),
        ({}, FAILING, HEALTHY, True),
        ({}, FAILING, FAILING[1:], True),
        ({}, FULL, FULL, True),
    ],
)
def test_drain_waits_for_a_failing_store_with_space(reason, hosts, before, after, is_allowed):
    """The store that counts as full has space for the evicted group, but not for another."""
    groups = [make_group(N1, N3), make_group(N1, spec=make_spec("larger", 2))]
    other = make_line(N3)
    model = make_model({N1: SPILLING} | hosts, [*before, other], groups)
    expected = "" if is_allowed else "DRAIN-1: a drain evicts beside a store that may recover"
    assert judge_eviction(model, reason, [*after, other]) == expected


def test_eviction_without_pressure_needs_a_drain():
    model = make_model({N1: HOST}, [make_line(N1)], [make_group(N1)])
    assert judge_eviction(model, Reason.EVICTED) == "EVICT-1: g is evicted without a cause"


@pytest.mark.parametrize(
    ("was_draining", "on", "is_new"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
def test_only_a_new_drain_restarts_its_time_and_forgets_a_hurry(was_draining, on, is_new):
    host = OVERDUE._replace(is_draining=was_draining, is_hurried=True)
    model = make_model({N1: host}, [SOURCE])
    model.record(commands.Drain(N1, on), DrainAccepted(N1, 0, 1))
    expected = DRAINING if is_new else host._replace(is_draining=on)
    assert model.hosts[N1] == expected


@pytest.mark.parametrize(
    ("sources", "hosts", "can_fetch"),
    [
        ([STORE], {N2: HOST}, False),
        ([STORE], {N2: HOST._replace(stores=(STORE,))}, True),
        ([STORE], {}, True),
        ([N1], {N2: HOST}, True),
        ([], {N2: HOST}, True),
    ],
)
def test_node_can_fetch_unless_it_lacks_the_sources_store(sources, hosts, can_fetch):
    assert make_model(hosts, []).can_fetch(N2, make_group(*sources)) == can_fetch


# Deletions after a restore.

RUN = evolve(make_spec("run"), members=(make_spec("g").group, make_spec("next").group))


@pytest.mark.parametrize(
    ("group", "is_allowed"),
    [(make_group(N2), False), (make_group(N1), True), (make_group(N2, spec=RUN), True)],
)
def test_surviving_copy_is_deleted_only_as_a_duplicate_or_for_a_run(group, is_allowed):
    model = make_model({}, [], [group])
    survivor = CopyId(0, 2, 0)
    model.awaited[survivor] = AwaitedCopy(make_spec("g"), 2, N1)
    violation = find_violation(data.check_restore_keeps_surviving_copy, model, survivor, False)
    assert (not violation) == is_allowed


# Refusals.


def judge_refusal(model, request, reason, tenant=""):
    """Return whether a call "must", "may" or "cannot" be refused for this reason."""
    call = Call(model, tenant, 1, request)
    if find_violation(refusals.check_refusal, call, Refusal(reason)):
        return "cannot"
    return "must" if find_violation(refusals.check_acceptance, call) else "may"


LAST = make_line(N1)
ITS_GROUPS = [make_group(N1), make_group(N2, spec=make_spec("other"))]
NEEDS_TARGET = commands.Drain(N1, needs_target=True)


@pytest.mark.parametrize(
    ("drain", "hosts", "lines", "groups", "verdict"),
    [
        (NEEDS_TARGET, {N1: HOST}, [LAST, MISSING], ITS_GROUPS, "must"),
        (NEEDS_TARGET, {N1: SPILLING}, [LAST], ITS_GROUPS, "must"),
        (NEEDS_TARGET, {N1: HOST}, [evolve(LAST, ready=False)], [], "may"),
        (NEEDS_TARGET, {N1: HOST}, [LAST], [], "cannot"),
        (NEEDS_TARGET, {N1: HOST}, [LAST, make_line(N2)], ITS_GROUPS, "cannot"),
        (NEEDS_TARGET, {N1: SPILLING}, [LAST, make_line(STORE)], ITS_GROUPS, "cannot"),
        (NEEDS_TARGET, {N1: HOST}, [SOURCE], ITS_GROUPS, "cannot"),
        (NEEDS_TARGET, {N1: HOST}, [evolve(LAST, alive=False)], ITS_GROUPS, "cannot"),
        (NEEDS_TARGET, {}, [LAST], ITS_GROUPS, "cannot"),
        (evolve(NEEDS_TARGET, on=False), {N1: HOST}, [LAST], ITS_GROUPS, "cannot"),
        (commands.Drain(N1), {N1: HOST}, [LAST], ITS_GROUPS, "cannot"),
    ],
)
def test_drain_that_needs_a_target_is_refused_only_without_one(
    drain, hosts, lines, groups, verdict
):
    assert judge_refusal(make_model(hosts, lines, groups), drain, "LastReadable") == verdict


@pytest.mark.parametrize(
    ("name", "lines", "verdict"),
    [
        (N1, [LAST], "must"),
        (N1, [evolve(SOURCE, missing=True)], "must"),
        (N1, [evolve(SOURCE, missing=True, copies=1)], "cannot"),
        (N1, [SOURCE], "cannot"),
        (N1, [], "cannot"),
        (STORE, [make_line(STORE)], "cannot"),
    ],
)
def test_wait_is_refused_only_for_a_drain_that_cannot_finish(name, lines, verdict):
    wait = commands.Await(CLIENT, "wait", "drained", node=name)
    assert judge_refusal(make_model({}, lines), wait, "NodeNotReady") == verdict


@pytest.mark.parametrize(
    ("command", "tenant", "reason", "verdict"),
    [
        (commands.Drain(N1), "t", "Forbidden", "must"),
        (commands.Drain(N1), "", "Forbidden", "cannot"),
        (commands.Purge("t"), "t", "Forbidden", "cannot"),
        (commands.KeepAlive(CLIENT, "renew", 7), "", "SessionEnded", "must"),
        (commands.Move(make_spec("g").group, N2), "", "NodeNotReady", "must"),
    ],
)
def test_call_needs_its_role_its_session_and_an_open_target(command, tenant, reason, verdict):
    model = make_model({}, [LAST, make_line(N2, draining=True)], [make_group(N1)])
    assert judge_refusal(model, command, reason, tenant) == verdict
