"""Client actions of a simulated run: one function per action, with small integers as arguments.

`POOLS` gives the range of each argument, by parameter name. An action that does not apply in the
current state, such as a release without a hold, does nothing. Any list of actions is therefore a
valid run, which allows shrinking. Faults are in `fault_actions.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from inspect import signature
from typing import Any, TypeVar

from pinfold.core import commands, requests
from pinfold.core.client.calls import Ask, CloseSessionOp, Do, GetGroup, ReadRoute
from pinfold.core.ids import NO_COPY, HoldKind, MovePolicy, NodeName, Peer
from pinfold.core.reports import Condition
from pinfold.verify.simulator.config import NETWORK_FAULT_LEVELS, STORE
from pinfold.verify.simulator.model import CLIENTS, ENGINE, GROUPS, SPECS, GrantedHold, Run
from pinfold.verify.simulator.process import SimProcess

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
    "storm": range(len(NETWORK_FAULT_LEVELS)),
    "length": range(8),
    "dice": range(1_000_000),
}
TIMEOUTS_MS = (200, 600, 1_500, 4_000)
FAULT_DURATIONS_MS = (5, 50, 50, 200, 600, 1_500, 3_000, 6_000)
"""Fault durations in ms, both shorter and longer than the leases."""
QUERY_PEER = Peer("")
DUPLICATE_NODE = "node/n1x"

Action = Callable[..., None]
_ActionT = TypeVar("_ActionT", bound=Action)


def set_action_name(name: str) -> Callable[[_ActionT], _ActionT]:
    """Return a decorator that sets an action's name in traces and scenario files.

    The default is the function's name. Saved scenarios contain these names, so they must not
    change.
    """

    def rename_action(action: _ActionT) -> _ActionT:
        action.__name__ = name
        return action

    return rename_action


def _select_location(run: Run, location_index: int) -> NodeName:
    """Return the location that `place` selects: a node, the shared store, or "" for any node."""
    names = [*map(NodeName, run.world.shape.node_names), NodeName(""), STORE]
    return names[location_index % len(names)]


def _select_target(run: Run, target_index: int) -> NodeName:
    """Return the target that `goal` selects: a node or the shared store."""
    names = [*map(NodeName, run.world.shape.node_names), STORE]
    return names[target_index % len(names)]


def select_node_process(run: Run, node: int) -> SimProcess | None:
    """Return the process of the selected node or of the duplicate node, or None if it is down."""
    names = [f"node/{name}" for name in run.world.shape.node_names]
    return run.world.members.get((*names, DUPLICATE_NODE)[node % (len(names) + 1)])


def _select_hold(run: Run, client: int, hold_index: int) -> GrantedHold | None:
    """Return one of the client's holds, or None if the client has none."""
    holds = list(run.held[CLIENTS[client]].values())
    return holds[hold_index % len(holds)] if holds else None


def _submit_command(run: Run, client: int, body: Any) -> None:
    _submit_call(run, client, Do(body))


def _submit_call(run: Run, client: int, op: Any, timeout: int = 2) -> None:
    run.submit_call(CLIENTS[client], op, run.scale_ms(TIMEOUTS_MS[timeout]))


@set_action_name("put")
def put_group(run: Run, client: int, group: int, place: int, flag: int, timeout: int) -> None:
    place = place if _select_location(run, place) != STORE else 0
    run.submit_put(
        CLIENTS[client],
        group,
        _select_location(run, place),
        bool(flag),
        run.scale_ms(TIMEOUTS_MS[timeout]),
    )


@set_action_name("get")
def get_group(
    run: Run, client: int, group: int, place: int, policy: int, flag: int, timeout: int
) -> None:
    op = GetGroup(
        SPECS[group].group,
        MovePolicy(policy),
        _select_location(run, place),
        request=run.make_shared_request_id(),
        keep_pin=bool(flag),
    )
    _submit_call(run, client, op, timeout)


@set_action_name("hot_spot")
def create_hot_spot(run: Run, client: int, group: int, flag: int) -> None:
    """Put a group and read it often enough to trigger automatic replication.

    If `flag` is set, the put requests two copies.
    """
    run.submit_put(CLIENTS[client], group, NodeName(""), False, TIMEOUTS_MS[2], 1 + flag)
    for _ in range(20):
        _submit_call(run, client, GetGroup(SPECS[group].group))
        run.world.advance(30)
    if (
        run.world.directory is not None
        and SPECS[group].group in run.world.directory.state.balancer.hot
    ):
        run.count("hot spots replicated")


def put_copies(run: Run, client: int, group: int, which: int) -> None:
    """Put a group with two copies, or sometimes three."""
    if CLIENTS[client] in run.world.members:
        run.count("puts with copies")
        run.submit_put(CLIENTS[client], group, NodeName(""), False, TIMEOUTS_MS[3], 2 + which // 13)


def retire_node(run: Run, client: int, node: int, flag: int) -> None:
    """Crash a node for longer than its lease, then drain each dead node, or forget it if `flag`."""
    world = run.world
    names = run.world.shape.node_names
    victim = names[node % len(names)]
    if f"node/{victim}" in world.members:
        world.crash_node(f"node/{victim}")
        world.after(run.scale_ms(3_000), lambda: world.revive_node(victim))
    advance_time_by_long_pause(run, 1_400)
    nodes = {} if run.world.directory is None else run.world.directory.state.nodes
    for name in [name for name, node in nodes.items() if not node.alive]:
        run.count("dead nodes drained")
        _submit_command(run, client, commands.Drain(name, forget=bool(flag)))


@set_action_name("pin")
def pin_group(run: Run, client: int, group: int, policy: int, place: int) -> None:
    """Pin a copy of a group.

    If `place` selects a node, pin any copy near that node. Otherwise pin the copy from the group's
    first put, which may no longer exist.
    """
    group_id = SPECS[group].group
    near = _select_location(run, place)
    copy = run.first_copies.get(group_id, NO_COPY) if near in ("", STORE) else NO_COPY
    _submit_command(
        run,
        client,
        commands.Pin(group_id, copy, MovePolicy(policy), run.make_shared_request_id(), near),
    )


def pin_prefix(run: Run, client: int, group: int) -> None:
    first = group - group % 3
    _submit_command(
        run,
        client,
        commands.PinPrefix(
            tuple(spec.group for spec in SPECS[first : first + 3]), run.make_shared_request_id()
        ),
    )


@set_action_name("ref")
def take_ref(run: Run, client: int, group: int) -> None:
    _submit_command(run, client, commands.Ref(SPECS[group].group, run.make_shared_request_id()))


@set_action_name("release")
def release_hold(run: Run, client: int, which: int) -> None:
    """Release one of the client's holds, and sometimes repeat an earlier release."""
    held = _select_hold(run, client, which)
    if held is not None and CLIENTS[client] in run.world.members:
        is_repeat, held.releasing = held.releasing, True
        if not is_repeat or which % 4 == 0:
            _submit_command(run, client, held.make_release())


def release_request(run: Run, client: int, which: int) -> None:
    held = _select_hold(run, client, which)
    _submit_command(
        run,
        client,
        commands.ReleaseRequest(held.request if held is not None else run.make_shared_request_id()),
    )


@set_action_name("create")
def create_group_without_writing(run: Run, client: int, group: int, place: int) -> None:
    """Create a group and never write its data."""
    node = _select_location(run, place)
    _submit_command(
        run, client, commands.Create(SPECS[group], NodeName("") if node == STORE else node)
    )


@set_action_name("move")
def move_group(run: Run, client: int, group: int, goal: int, flag: int) -> None:
    """Move a group to a node or the shared store. `flag` allows moving a pinned group."""
    _submit_command(
        run,
        client,
        commands.Move(SPECS[group].group, _select_target(run, goal), allow_pinned=bool(flag)),
    )


def cancel_move(run: Run, client: int, which: int) -> None:
    moves = list(run.moves[CLIENTS[client]].items())
    if moves:
        _submit_command(run, client, commands.CancelMove(*moves[which % len(moves)]))


@set_action_name("replicate")
def replicate_group(run: Run, client: int, group: int, goal: int) -> None:
    _submit_command(run, client, commands.Replicate(SPECS[group].group, _select_target(run, goal)))


def drop_replica(run: Run, client: int, group: int, which: int) -> None:
    directory = run.world.directory
    copies = () if directory is None else directory.state.copies.get(SPECS[group].group, ())
    if copies:
        _submit_command(
            run, client, commands.DropReplica(SPECS[group].group, copies[which % len(copies)].id)
        )


@set_action_name("evict")
def evict_group(run: Run, client: int, group: int, flag: int) -> None:
    _submit_command(run, client, commands.Evict(SPECS[group].group, wait=bool(flag)))


@set_action_name("purge")
def purge_groups(run: Run, client: int) -> None:
    """Purge all groups. The client then waits until all of their data is deleted."""
    _submit_command(run, client, commands.Purge(SPECS[0].key.tenant))


@set_action_name("batch")
def send_command_batch(run: Run, client: int, group: int, other: int, which: int) -> None:
    """Send a batch of a ref, a pin and possibly an unpin."""
    held = _select_hold(run, client, which)
    items: list[Any] = [
        commands.Ref(SPECS[group].group, run.make_shared_request_id()),
        commands.Pin(SPECS[other].group, request=run.make_shared_request_id()),
    ]
    if held is not None and held.kind is HoldKind.PIN:
        held.releasing = True
        items.append(commands.Unpin(held.hold))
    _submit_command(run, client, commands.Batch(tuple(items)))


@set_action_name("drain")
def drain_node(run: Run, client: int, node: int, flag: int) -> None:
    """Start draining a node if `flag` is set, or else cancel its drain."""
    names = run.world.shape.node_names
    _submit_command(run, client, commands.Drain(NodeName(names[node % len(names)]), bool(flag)))


@set_action_name("locate")
def locate_groups(run: Run, client: int, group: int, flag: int) -> None:
    groups = tuple(spec.group for spec in SPECS[group:GROUPS])
    _submit_call(
        run, client, Ask(commands.Locate(QUERY_PEER, "", groups, prefix=bool(flag), prefetch=True))
    )


@set_action_name("look")
def send_read_only_query(run: Run, client: int, group: int, kind: int) -> None:
    """Send the read-only query that `kind` selects."""
    group_id = SPECS[group].group
    queries = (
        commands.Describe(QUERY_PEER, "", group_id),
        commands.ListGroups(QUERY_PEER, ""),
        commands.Status(QUERY_PEER, ""),
        commands.Await(QUERY_PEER, "", "gone", group_id),
    )
    _submit_call(run, client, Ask(queries[kind]))


@set_action_name("read_kept")
def read_pinned_copy(run: Run, client: int, which: int) -> None:
    """Read a copy through the route of one of the client's pins."""
    held = _select_hold(run, client, which)
    if held is not None and held.route is not None and held.route.address:
        _submit_call(run, client, ReadRoute(held.route))


def cancel_call(run: Run, client: int, which: int) -> None:
    call_ids = [number for number, call in run.pending.items() if call.client == CLIENTS[client]]
    if call_ids and CLIENTS[client] in run.world.members:
        number = call_ids[which % len(call_ids)]
        if which % 4:  # cancel just as the response arrives
            run.world.members[CLIENTS[client]].concurrent_calls.append(
                lambda: run.cancel_call(number)
            )
        else:
            run.cancel_call(number)


def close_session(run: Run, client: int, which: int) -> None:
    if which == 0:
        _submit_call(run, client, CloseSessionOp(), 1)


@set_action_name("guard")
def acquire_access_guard_for_engine(run: Run, node: int, which: int) -> None:
    """Make the simulated engine acquire a guard on a verified copy, to access it directly."""
    process = select_node_process(run, node)
    if process is not None:
        copies = [
            copy_id
            for copy_id, copy in process.machine.state.copies.items()
            if copy.condition is Condition.VERIFIED
        ]
        if copies:
            chosen = copies[which % len(copies)]
            run.engine.send(
                process.address,
                requests.Acquire(
                    ENGINE, run.next_token(), "process:engine", chosen, stay=which > 12
                ),
            )


@set_action_name("let")
def release_access_guard_of_engine(run: Run, which: int) -> None:
    guards = list(run.guards.values())
    if guards:
        run.release_guard(guards[which % len(guards)])


@set_action_name("advance")
def advance_time_briefly(run: Run, ms: int) -> None:
    run.world.advance(run.scale_ms(ms))


@set_action_name("wait")
def advance_time_by_long_pause(run: Run, pause: int) -> None:
    """Advance virtual time by a long interval, which may exceed a lease."""
    run.world.advance(run.scale_ms(pause))


CLIENT_ACTIONS: dict[Action, int] = {
    put_group: 16,
    get_group: 10,
    pin_group: 3,
    pin_prefix: 1,
    take_ref: 2,
    release_hold: 16,
    release_request: 4,
    create_group_without_writing: 1,
    move_group: 12,
    cancel_move: 2,
    replicate_group: 8,
    drop_replica: 3,
    evict_group: 4,
    send_command_batch: 2,
    drain_node: 1,
    locate_groups: 2,
    send_read_only_query: 1,
    read_pinned_copy: 3,
    cancel_call: 1,
    close_session: 1,
    acquire_access_guard_for_engine: 3,
    release_access_guard_of_engine: 3,
    advance_time_briefly: 40,
    advance_time_by_long_pause: 5,
}
"""The relative frequency of each client action in a seeded run."""


@cache
def argument_ranges(action: Action) -> dict[str, range]:
    """Return the range of each of the action's arguments, in parameter order."""
    return {name: POOLS[name] for name in list(signature(action).parameters)[1:]}
