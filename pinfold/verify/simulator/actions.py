"""Client actions of a simulated run: one function per action, with small integers as arguments.

`POOLS` gives the range of each argument, by parameter name. An action that does not apply in the
current state, such as a release without a hold, does nothing. Any list of actions is therefore a
valid run, which allows shrinking. Faults are in `fault_actions.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from inspect import signature
from typing import Any

from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client.calls import Ask, CloseSessionOp, Do, GetGroup, ReadRoute
from pinfold.core.ids import NO_COPY, HoldKind, MovePolicy, NodeName, Peer
from pinfold.core.reports import Condition
from pinfold.verify.simulator.config import STORE, STORMS
from pinfold.verify.simulator.model import CLIENTS, ENGINE, GROUPS, SPECS, Kept, Run
from pinfold.verify.simulator.process import Member

POOLS: dict[str, range] = {
    "client": range(len(CLIENTS)),
    "group": range(GROUPS),
    "other": range(GROUPS),
    "node": range(3),
    "peer": range(3),
    "place": range(5),
    "goal": range(4),
    "flag": range(2),
    "policy": range(len(MovePolicy)),
    "which": range(16),
    "timeout": range(4),
    "ms": range(1, 60),
    "pause": range(100, 2_500),
    "kind": range(4),
    "tier": range(3),
    "storm": range(len(STORMS)),
    "length": range(8),
}
TIMEOUTS = (200, 600, 1_500, 4_000)
LENGTHS = (5, 50, 50, 200, 600, 1_500, 3_000, 6_000)
"""Fault durations in ms, both shorter and longer than the leases."""
QUERY = Peer("")
TWIN = "node/n1x"


def _place(run: Run, place: int) -> NodeName:
    """Return the location that `place` selects: a node, the shared store, or "" for any node."""
    names = [*map(NodeName, run.world.shape.names), NodeName(""), STORE]
    return names[place % len(names)]


def _goal(run: Run, goal: int) -> NodeName:
    """Return the target that `goal` selects: a node or the shared store."""
    names = [*map(NodeName, run.world.shape.names), STORE]
    return names[goal % len(names)]


def process_of(run: Run, node: int) -> Member | None:
    """Return the process of the selected node or of the duplicate node, or None if it is down."""
    names = [f"node/{name}" for name in run.world.shape.names]
    return run.world.members.get((*names, TWIN)[node % (len(names) + 1)])


def _kept(run: Run, client: int, which: int) -> Kept | None:
    """Return one of the client's holds, or None if the client has none."""
    kept = list(run.kept[CLIENTS[client]].values())
    return kept[which % len(kept)] if kept else None


def _do(run: Run, client: int, body: Any, timeout: int = 2) -> None:
    if CLIENTS[client] in run.world.members:
        run.ask(CLIENTS[client], Do(body), run.world.shape.ms(TIMEOUTS[timeout]))


def _ask(run: Run, client: int, op: Any, timeout: int = 2) -> None:
    if CLIENTS[client] in run.world.members:
        run.ask(CLIENTS[client], op, run.world.shape.ms(TIMEOUTS[timeout]))


def put(run: Run, client: int, group: int, place: int, flag: int, timeout: int) -> None:
    if CLIENTS[client] in run.world.members:
        place = place if _place(run, place) != STORE else 0
        run.put(
            CLIENTS[client],
            group,
            _place(run, place),
            bool(flag),
            run.world.shape.ms(TIMEOUTS[timeout]),
        )


def get(
    run: Run, client: int, group: int, place: int, policy: int, flag: int, timeout: int
) -> None:
    op = GetGroup(
        SPECS[group].group,
        MovePolicy(policy),
        _place(run, place),
        request=run.request(),
        keep_pin=bool(flag),
    )
    _ask(run, client, op, timeout)


def hot_spot(run: Run, client: int, group: int, flag: int) -> None:
    """Put a group and read it often enough to trigger automatic replication.

    If `flag` is set, the put asks for two copies.
    """
    if CLIENTS[client] in run.world.members:
        run.put(CLIENTS[client], group, NodeName(""), False, TIMEOUTS[2], 1 + flag)
    for _ in range(20):
        _ask(run, client, GetGroup(SPECS[group].group))
        run.world.advance(30)
    if run.world.directory is not None and SPECS[group].group in run.world.directory.state.hot:
        run.world.counts.note("hot spots replicated")


def pin(run: Run, client: int, group: int, policy: int, place: int) -> None:
    """Pin a copy of a group.

    If `place` selects a node, pin any copy near that node. Otherwise pin the copy from the group's
    first put, which may no longer exist.
    """
    of, near = SPECS[group].group, _place(run, place)
    copy = run.first.get(of, NO_COPY) if near in ("", STORE) else NO_COPY
    _do(run, client, c.Pin(of, copy, MovePolicy(policy), run.request(), near))


def pin_prefix(run: Run, client: int, group: int) -> None:
    first = group - group % 3
    _do(
        run,
        client,
        c.PinPrefix(tuple(spec.group for spec in SPECS[first : first + 3]), run.request()),
    )


def ref(run: Run, client: int, group: int) -> None:
    """Take a ref on a group."""
    _do(run, client, c.Ref(SPECS[group].group, run.request()))


def release(run: Run, client: int, which: int) -> None:
    """Release one of the client's holds, and sometimes repeat an earlier release."""
    kept = _kept(run, client, which)
    if kept is not None and CLIENTS[client] in run.world.members:
        again, kept.releasing = kept.releasing, True
        if not again or which % 4 == 0:
            _do(
                run, client, c.Unpin(kept.hold) if kept.kind is HoldKind.PIN else c.Unref(kept.hold)
            )


def release_request(run: Run, client: int, which: int) -> None:
    kept = _kept(run, client, which)
    _do(run, client, c.ReleaseRequest(kept.request if kept is not None else run.request()))


def create(run: Run, client: int, group: int, place: int) -> None:
    """Create a group and never write its data."""
    _do(
        run,
        client,
        c.Create(SPECS[group], NodeName("") if _place(run, place) == STORE else _place(run, place)),
    )


def move(run: Run, client: int, group: int, goal: int, flag: int) -> None:
    """Move a group to a node or the shared store. `flag` allows moving a pinned group."""
    _do(run, client, c.Move(SPECS[group].group, _goal(run, goal), allow_pinned=bool(flag)))


def cancel_move(run: Run, client: int, which: int) -> None:
    moves = list(run.moves[CLIENTS[client]].items())
    if moves:
        _do(run, client, c.CancelMove(*moves[which % len(moves)]))


def replicate(run: Run, client: int, group: int, goal: int) -> None:
    _do(run, client, c.Replicate(SPECS[group].group, _goal(run, goal)))


def drop_replica(run: Run, client: int, group: int, which: int) -> None:
    directory = run.world.directory
    copies = () if directory is None else directory.state.copies.get(SPECS[group].group, ())
    if copies:
        _do(run, client, c.DropReplica(SPECS[group].group, copies[which % len(copies)].id))


def evict(run: Run, client: int, group: int, flag: int) -> None:
    _do(run, client, c.Evict(SPECS[group].group, wait=bool(flag)))


def purge(run: Run, client: int) -> None:
    """Purge all groups. The client then waits until all of their data is deleted."""
    _do(run, client, c.Purge(SPECS[0].key.tenant))


def batch(run: Run, client: int, group: int, other: int, which: int) -> None:
    """Send a batch of a ref, a pin and possibly an unpin."""
    kept = _kept(run, client, which)
    items: list[Any] = [
        c.Ref(SPECS[group].group, run.request()),
        c.Pin(SPECS[other].group, request=run.request()),
    ]
    if kept is not None and kept.kind is HoldKind.PIN:
        kept.releasing = True
        items.append(c.Unpin(kept.hold))
    _do(run, client, c.Batch(tuple(items)))


def drain(run: Run, client: int, node: int, flag: int) -> None:
    """Start draining a node if `flag` is set, or else cancel its drain."""
    names = run.world.shape.names
    _do(run, client, c.Drain(NodeName(names[node % len(names)]), bool(flag)))


def locate(run: Run, client: int, group: int, flag: int) -> None:
    groups = tuple(spec.group for spec in SPECS[group:])
    _ask(run, client, Ask(c.Locate(QUERY, "", groups, prefix=bool(flag), prefetch=True)))


def look(run: Run, client: int, group: int, kind: int) -> None:
    """Send the read-only query that `kind` selects."""
    of = SPECS[group].group
    queries = (
        c.Describe(QUERY, "", of),
        c.ListGroups(QUERY, ""),
        c.Status(QUERY, ""),
        c.Await(QUERY, "", "gone", of),
    )
    _ask(run, client, Ask(queries[kind]))


def read_kept(run: Run, client: int, which: int) -> None:
    """Read a copy through the route of one of the client's pins."""
    kept = _kept(run, client, which)
    if kept is not None and kept.route is not None and kept.route.address:
        _ask(run, client, ReadRoute(kept.route))


def cancel_call(run: Run, client: int, which: int) -> None:
    mine = [number for number, asked in run.asked.items() if asked.client == CLIENTS[client]]
    if mine and CLIENTS[client] in run.world.members:
        number = mine[which % len(mine)]
        if which % 4:  # cancel just as the response arrives
            run.world.members[CLIENTS[client]].meanwhile.append(lambda: run.cancel(number))
        else:
            run.cancel(number)


def close_session(run: Run, client: int, which: int) -> None:
    if which == 0:
        _ask(run, client, CloseSessionOp(), 1)


def guard(run: Run, node: int, which: int) -> None:
    """Make the engine acquire a guard on a verified copy, for direct access to its data."""
    member = process_of(run, node)
    if member is not None:
        copies = [
            one
            for one, copy in member.machine.state.copies.items()
            if copy.condition is Condition.VERIFIED
        ]
        if copies:
            wanted = copies[which % len(copies)]
            run.engine.send(
                member.address,
                r.Acquire(ENGINE, run.token(), "process:engine", wanted, stay=which > 12),
            )


def let(run: Run, which: int) -> None:
    """Release one of the engine's guards."""
    guards = list(run.guards.values())
    if guards:
        run.let_go(guards[which % len(guards)])


def advance(run: Run, ms: int) -> None:
    """Advance virtual time by a short interval."""
    run.world.advance(run.world.shape.ms(ms))


def wait(run: Run, pause: int) -> None:
    """Advance virtual time by a long interval, which may exceed a lease."""
    run.world.advance(run.world.shape.ms(pause))


Action = Callable[..., None]

CALLS: dict[Action, int] = {
    put: 16,
    get: 10,
    pin: 3,
    pin_prefix: 1,
    ref: 2,
    release: 16,
    release_request: 4,
    create: 1,
    move: 12,
    cancel_move: 2,
    replicate: 8,
    drop_replica: 3,
    evict: 4,
    batch: 2,
    drain: 1,
    locate: 2,
    look: 1,
    read_kept: 3,
    cancel_call: 1,
    close_session: 1,
    guard: 3,
    let: 3,
    advance: 40,
    wait: 5,
}
"""The relative frequency of each client action in a seeded run."""


@cache
def arguments(action: Action) -> dict[str, range]:
    """Return the range of each of the action's arguments, in parameter order."""
    return {name: POOLS[name] for name in list(signature(action).parameters)[1:]}
