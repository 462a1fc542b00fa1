"""A rule about the directory rejects a wrong step, and accepts each of its exceptions."""

from functools import cache
from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.core import answers, commands, orders, reports
from pinfold.core.directory.state import GroupRecord, Purged, Waiter
from pinfold.core.directory.state.victims import EXTENDED, TAIL
from pinfold.core.effects import GROUPS, Reply
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, REMOTE, REPLICA, WRITING, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.waits import WaitCondition
from pinfold.verify.checker.quiescence import find_needed_store_repair, node_needs_repair
from pinfold.verify.promises import (
    admission,
    changes,
    check_directory_step,
    eviction,
    heartbeats,
    membership,
    observe,
    records,
    responses,
    waits,
)
from pinfold.verify.reference import Reference
from pinfold.verify.reference.state import Host
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE, group_id_of, make_spec
from tests.support.node_harness import make_config
from tests.support.rule_verdicts import find_violation, make_step
from tests.support.staged_directory import StagedDirectory

PARENT, CHILD, SIBLING = map(group_id_of, ["parent", "child", "sibling"])


@cache
def build_state():
    directory = StagedDirectory(N1, N2, N3)
    directory.put("parent", N1)
    directory.put("child", N2, parent=PARENT)
    directory.put("sibling", N2, parent=PARENT)
    directory.tick()
    return directory.state


def stage(*edits):
    """Return a state with a parent on N1, its two children on N2, an empty N3, and these edits."""
    state = build_state().copy()
    for edit in edits:
        edit(state)
    return state


def node(name=N3, **fields):
    return lambda state: state.nodes.update({name: evolve(state.nodes[name], **fields)})


def link(name=N3, **fields):
    def edit(state):
        state.membership.links[name] = evolve(state.membership.links[name], **fields)

    return edit


def group(key, **fields):
    return lambda state: state.groups.update({key: evolve(state.groups[key], **fields)})


def copy(key, **fields):
    return lambda state: state.copies.update({key: (evolve(state.copies[key][0], **fields),)})


def pin(key):
    return lambda state: state.pinned.update({state.copies[key][0].id: 1})


def purge(tenant, *, gone=False):
    return lambda state: state.purges.update({tenant: Purged(tenant, "", gone=gone)})


def compare_inventory(state):
    state.inventories.comparing[N3] = None


DRAINING = node(draining=True)
FAILED = node(alive=False)
RETIRED = node(retired=True)
NOT_READY = link(ready=False)
UNKNOWN_COPIES = link(has_unknown_copies=True)
DROPPED_FILES = link(dropped_tenants=("t",))

# Waits.

TIMEOUT = answers.Awaited(b"", "timeout", -1, 0, Reason.NONE)
DRAINED = evolve(TIMEOUT, outcome="drained")
REFUSED = answers.Refused(Refusal("NodeNotReady"))


def wait(want="drained", *, left_ms=1_000):
    def edit(state):
        due = state.meta.clock_ms + left_ms
        state.waits.waiters[CLIENT, "wait"] = Waiter(
            CLIENT, "wait", WaitCondition(want), b"", NO_COPY, N3, due
        )

    return edit


def end_wait(before, after, answer, event=None, token="wait"):
    reply = Reply(CLIENT, answers.Told(0, 1, 1, token, answer))
    return make_step(before, after, event, reply=(reply,))


@pytest.mark.parametrize(
    ("edits", "outcome"),
    [
        ([], "refused"),
        ([DRAINING], "drained"),
        ([lambda state: state.nodes.pop(N3)], "drained"),
        ([DRAINING, lambda state: state.copies_at.update({N3: state.copies_at[N2]})], "pending"),
        ([DRAINING, NOT_READY], "pending"),
        ([DRAINING, compare_inventory], "pending"),
        ([DRAINING, UNKNOWN_COPIES], "pending"),
        ([DRAINING, DROPPED_FILES], "pending"),
        ([DRAINING, NOT_READY, RETIRED], "drained"),
        ([DRAINING, NOT_READY, FAILED], "refused"),
        ([DRAINING, NOT_READY, FAILED, RETIRED], "drained"),
    ],
)
def test_wait_for_a_drain_has_one_allowed_outcome(edits, outcome):
    waiting = stage(*edits, wait())
    ended = stage(*edits)
    steps = {
        "pending": make_step(waiting, waiting),
        "drained": end_wait(waiting, ended, DRAINED),
        "refused": end_wait(waiting, ended, REFUSED),
    }
    rules = (
        waits.check_fulfilled_wait_ends,
        waits.check_wait_ends_with_true_outcome,
        waits.check_pending_wait_is_refused_for_cause,
    )
    allowed = [
        name
        for name, step in steps.items()
        if not any(find_violation(rule, step) for rule in rules)
    ]
    assert allowed == [outcome]


@pytest.mark.parametrize(
    ("event", "token"), [(commands.Await(CLIENT, "wait", "drained"), "wait"), (None, "other")]
)
def test_refusal_of_a_query_is_not_that_of_a_pending_wait(event, token):
    step = end_wait(stage(DRAINING, wait()), stage(DRAINING), REFUSED, event, token)
    assert not find_violation(waits.check_pending_wait_is_refused_for_cause, step)


@pytest.mark.parametrize(("left_ms", "is_allowed"), [(0, True), (1, False)])
@pytest.mark.parametrize(
    ("rule", "answer"),
    [
        (waits.check_wait_ends_with_true_outcome, TIMEOUT),
        (waits.check_pending_wait_is_refused_for_cause, REFUSED),
        (waits.check_wait_describes_its_subject, evolve(DRAINED, epoch=7)),
    ],
)
def test_only_an_expired_wait_may_miss_the_commands_of_its_tick(rule, answer, left_ms, is_allowed):
    before = stage(DRAINING, wait(left_ms=left_ms))
    before.admission.deferred[1] = None
    before.progress.clear()
    step = end_wait(before, stage(DRAINING), answer)
    assert (not find_violation(rule, step)) == is_allowed


@pytest.mark.parametrize(
    ("want", "answer", "held", "allowed_causes"),
    [
        ("purged", TIMEOUT, "", ["cause"]),
        ("drained", evolve(TIMEOUT, missing_nodes=(N2,)), "", ["cause"]),
        ("drained", TIMEOUT, "", [""]),
        ("drained", TIMEOUT, "before", ["", "cause"]),
        ("drained", TIMEOUT, "after", ["", "cause"]),
        ("drained", DRAINED, "before", [""]),
        ("gone", evolve(TIMEOUT, epoch=7), "", [""]),
    ],
)
def test_wait_names_a_cause_only_if_one_can_block_it(want, answer, held, allowed_causes):
    states = {"before": stage(wait(want)), "after": stage()}
    if held:
        states[held].holders[PARENT] = {}

    def is_allowed(cause):
        step = end_wait(*states.values(), evolve(answer, waiting_for=cause))
        return not find_violation(waits.check_wait_describes_its_subject, step)

    assert list(filter(is_allowed, ["", "cause"])) == allowed_causes


# Parents and children.

CHILDREN_ABSENT = node(N2, alive=False)


def replicate_child(state):
    (owner,) = state.copies[CHILD]
    state.copies[CHILD] = owner, evolve(owner, node=N3, role=REPLICA)


def extend_parent(state):
    state.admission.extending[PARENT] = 1


def expire_node(state):
    state.membership.expiring_nodes[N2] = NO_COPY


@pytest.mark.parametrize(
    ("edits", "allowed_ranks"),
    [
        ([], [EXTENDED]),
        ([pin(CHILD)], [EXTENDED]),
        ([pin(CHILD), group(SIBLING, state=WRITING)], [EXTENDED]),
        ([pin(CHILD), pin(SIBLING)], [TAIL, EXTENDED]),
        ([CHILDREN_ABSENT], [TAIL]),
        ([CHILDREN_ABSENT, copy(CHILD, node=N3)], [EXTENDED]),
        *[
            ([CHILDREN_ABSENT, *exception], [TAIL, EXTENDED])
            for exception in [
                [replicate_child],
                [copy(CHILD, node=STORE, store=True), group(CHILD, state=REMOTE)],
                [pin(PARENT)],
                [lambda state: state.groups.pop(PARENT)],
                [lambda state: state.ranking.unranked.update({PARENT: None})],
                [extend_parent],
                [NOT_READY],
                [expire_node],
                [lambda state: setattr(state, "halted", "halted")],
            ]
        ],
    ],
)
def test_parent_is_kept_exactly_for_children_that_are_present(edits, allowed_ranks):
    def is_allowed(rank):
        state = stage(*edits)
        state.ranking.ranks[PARENT] = ((N1, (rank,)),)
        step = make_step(state, state)
        return not find_violation(eviction.check_only_present_child_protects_parent, step)

    assert list(filter(is_allowed, [TAIL, EXTENDED])) == allowed_ranks


@pytest.mark.parametrize(
    ("edits", "is_allowed"),
    [
        ([], True),
        ([CHILDREN_ABSENT], False),
        ([CHILDREN_ABSENT, NOT_READY], True),
        ([CHILDREN_ABSENT, node(N1, alive=False)], True),
    ],
)
def test_children_depend_on_a_readable_group_if_there_is_one(monkeypatch, edits, is_allowed):
    """The directory takes a group on N2 for a run with the parent's chunk."""
    monkeypatch.setattr(eviction, "find_chain_group", lambda *_: SIBLING)
    state = stage(*edits)
    state.run_count = 1
    step = make_step(state, state)
    violation = find_violation(eviction.check_children_depend_on_readable_group, step)
    assert (not violation) == is_allowed


@pytest.mark.parametrize(
    ("parent", "beside", "edits", "is_allowed"),
    [
        (CHILD, None, [], False),
        (None, CHILD, [], False),
        (None, None, [], True),
        (CHILD, None, [node(N2, copies_max=4)], True),
    ],
)
def test_chunk_leaves_its_chains_node_only_near_a_limit(parent, beside, edits, is_allowed):
    spec = make_spec("next", parent=parent)
    after = stage(*edits)
    after.groups[spec.group] = evolve(after.groups[CHILD], id=spec.group, spec=spec)
    (elsewhere,) = after.copies[PARENT]
    step = make_step(stage(*edits), after, commands.Create(spec, beside=beside), elsewhere)
    assert (not find_violation(admission.check_chunk_joins_predecessor, step)) == is_allowed


@pytest.mark.parametrize(("names_run", "is_allowed"), [(True, False), (False, True)])
def test_lookup_may_skip_the_prefetch_of_only_a_short_hit(names_run, is_allowed):
    run = evolve(make_spec("parent"), members=(PARENT, CHILD, SIBLING))
    state = stage(group(PARENT, spec=run))
    route = evolve(state.routes[PARENT], tier=Tier.SSD)
    lookup = commands.Locate(CLIENT, "lookup", (PARENT,), prefetch=True)
    step = make_step(state, state, lookup, SimpleNamespace(routes=[route]))
    step.looked_up = (PARENT,) if names_run else ()
    assert (not find_violation(responses.check_lookup_prefetches_files, step)) == is_allowed


@pytest.mark.parametrize(
    ("is_new", "ttl_ms", "latest_ttl_ms", "is_allowed"),
    [(True, 5, 5, False), (False, 5, 5, True), (True, 0, 5, True), (True, 5, 0, True)],
)
def test_only_the_adoption_of_a_group_with_a_ttl_starts_it(
    is_new, ttl_ms, latest_ttl_ms, is_allowed
):
    before = stage()
    after = stage(group(PARENT, spec=make_spec("parent", ttl_ms=latest_ttl_ms)))
    after.meta = evolve(after.meta, clock_ms=after.meta.clock_ms + 1)
    written = evolve(after.groups[PARENT], spec=make_spec("parent", ttl_ms=ttl_ms))
    if is_new:
        del before.groups[PARENT]
    record = GroupRecord(written, after.copies[PARENT])
    step = make_step(before, after, persist=((GROUPS, PARENT, record),))
    assert (not find_violation(changes.check_adoption_starts_ttl, step)) == is_allowed


# Drained nodes.


@pytest.mark.parametrize(
    ("edits", "is_known_empty"),
    [
        ([], True),
        ([NOT_READY], False),
        ([NOT_READY, RETIRED], True),
        ([UNKNOWN_COPIES], False),
        ([DROPPED_FILES], False),
    ],
)
@pytest.mark.parametrize(
    ("rule", "alive"),
    [
        (membership.check_only_drained_node_retires, False),
        (membership.check_drain_finishes_only_on_empty_node, True),
    ],
)
def test_node_retires_only_if_it_is_known_to_be_empty(rule, alive, edits, is_known_empty):
    step = make_step(stage(DRAINING, *edits), stage(DRAINING, *edits, RETIRED, node(alive=alive)))
    assert (not find_violation(rule, step)) == is_known_empty


# Heartbeats.

SEEN = orders.HeartbeatSeen(0, 1, 1, inventory=False)


def make_heartbeat(name=N3, **fields):
    state = build_state()
    number = state.membership.numbers.get(name, 0)
    return reports.Heartbeat(name, state.nodes[name].incarnation, state.meta.term, number, **fields)


@pytest.mark.parametrize("stopped", [False, True])
def test_last_heartbeat_must_be_recorded_as_a_clean_stop(stopped):
    step = make_step(stage(), stage(FAILED, node(stopped=stopped)), make_heartbeat(last=True))
    assert (not find_violation(heartbeats.check_heartbeat_renews_or_ends_lease, step)) == stopped


@pytest.mark.parametrize(
    ("edits", "granted_id", "is_allowed"),
    [
        ([], 2, True),
        ([], 1, False),
        ([NOT_READY], 1, True),
        ([link(evicted=orders.SpaceGrant(2, 1, 0))], 1, True),
    ],
)
def test_new_request_for_space_gets_its_own_grant(edits, granted_id, is_allowed):
    heartbeat = make_heartbeat(evict=reports.SpaceRequest(2, 1))
    seen = evolve(SEEN, evicted=orders.SpaceGrant(granted_id, 1, 0))
    step = make_step(stage(*edits), stage(*edits), heartbeat, seen)
    assert (not find_violation(heartbeats.check_flush_gets_its_space, step)) == is_allowed


@pytest.mark.parametrize(
    ("edits", "is_needed"),
    [
        ([DRAINING], False),
        ([UNKNOWN_COPIES], False),
        ([UNKNOWN_COPIES, DRAINING], True),
        ([UNKNOWN_COPIES, DRAINING, compare_inventory], False),
        ([DROPPED_FILES, DRAINING], True),
        ([link(dropped_tenants=("other", "t")), purge("t")], True),
        ([DROPPED_FILES, purge("other")], False),
        ([DROPPED_FILES, purge("t", gone=True)], False),
    ],
)
@pytest.mark.parametrize("is_requested", [False, True])
def test_inventory_is_requested_exactly_if_work_awaits_it(edits, is_needed, is_requested):
    state = stage(*edits)
    step = make_step(state, state, make_heartbeat(), evolve(SEEN, inventory=is_requested))
    violation = find_violation(heartbeats.check_inventory_is_requested_when_needed, step)
    assert (not violation) == (is_requested == is_needed)


@pytest.mark.parametrize(
    ("fields", "is_in_service"),
    [
        ({}, True),
        ({"evicted": orders.SpaceGrant(1, 0, 0)}, False),
        ({"evicted": orders.SpaceGrant(1, 0, 0), "keeps_running": True}, True),
    ],
)
def test_node_that_flushes_for_its_shutdown_is_out_of_service(fields, is_in_service):
    assert records.is_in_service(stage(link(**fields)), N3) == is_in_service


@pytest.mark.parametrize(
    ("edits", "needs_repair"),
    [
        ([DRAINING, purge("t")], False),
        ([UNKNOWN_COPIES], False),
        ([UNKNOWN_COPIES, DRAINING], True),
        ([UNKNOWN_COPIES, purge("t")], True),
        ([DROPPED_FILES, DRAINING], True),
        ([link(dropped_tenants=("other", "t")), purge("t")], True),
        ([DROPPED_FILES, purge("other")], False),
    ],
)
def test_world_is_not_at_rest_while_work_awaits_an_inventory(edits, needs_repair):
    state = stage(*edits)
    state.purger.purge_passes = dict.fromkeys(state.purges)
    machine = Node(make_config(name=N3), "b1")
    machine.state.link = evolve(
        machine.state.link,
        term=state.meta.term,
        incarnation=state.nodes[N3].incarnation,
        registered=True,
    )
    assert node_needs_repair(state, SimpleNamespace(machine=machine)) == needs_repair


@pytest.mark.parametrize(("is_current", "work"), [(True, "scan"), (False, "")])
def test_only_a_stewards_recorded_incarnation_has_work_in_a_store(is_current, work):
    state = StagedDirectory(N1, stores=10).state
    machine = Node(make_config(), "b1")
    if is_current:
        machine.state.link = evolve(machine.state.link, incarnation=state.nodes[N1].incarnation)
    participants = SimpleNamespace(stores=[STORE], node_index={N1: 0})
    nodes = [SimpleNamespace(machine=machine)]
    unrecorded = {(STORE, 7, 0, 0): b""}
    assert find_needed_store_repair(participants, state, nodes, unrecorded) == work


@pytest.mark.parametrize(
    ("make_event", "facts"),
    [
        (lambda: commands.Await(CLIENT, "wait", "drained", node=N3), {}),
        (lambda: commands.Await(CLIENT, "wait", "drained", node="unknown", left_ms=1), {}),
        (
            lambda: commands.Await(CLIENT, "wait", "drained", node=N3, left_ms=1),
            {"is_hurried": True},
        ),
        (lambda: commands.Status(CLIENT, "status"), {}),
        (make_heartbeat, {}),
        (lambda: make_heartbeat(evict=reports.SpaceRequest(1, 1)), {"is_flushing": True}),
    ],
)
def test_model_learns_what_may_justify_an_eviction(make_event, facts):
    directory = StagedDirectory(N1, N2, N3)
    directory.step(commands.CloseSession(CLIENT, "close", directory.session))
    config = directory.config
    before = directory.state.copy()
    host = Host(0, 0, (), before.meta.clock_ms)
    model = Reference(config, observe(config, before), hosts={N3: host})
    event = make_event()
    ready = directory.step(event)
    check_directory_step(config, before, directory.state, event, ready, model)
    assert model.hosts == {N3: host._replace(**facts)}
