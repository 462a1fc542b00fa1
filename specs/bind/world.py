"""A world of real `Directory` and `Node` state machines, and its projection onto the TLA+ model.

The projection (see Refinement mapping in specs/tla.md):

    copy 1, 2, ...          the copies in order of reservation; their real IDs are revisions
    epoch                   the number of distinct epochs in the group's committed records
    registration 1, 2, ...  per node, the incarnations in order of issue
    pins, refs              counts of live holds per session
    a node's copy           condition, copy job and running storage I/O as one phase; guards and
                            loads as `touch` and `serve`
    messages                reports are split into single facts; messages that the model lacks
                            are dropped (`project_messages`)

As in the model, `n`, `s` and `c` are the numbers of a node, a session and a copy, from 1.
"""

from __future__ import annotations

from typing import Any, Final

from attrs import define, field
from slices import BUDGETS, ModelConfiguration
from values import StatePool, make_tla_record

from pinfold.core import effects, orders, reports, requests
from pinfold.core.commands import OpenSession, Spec
from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    Key,
    Layout,
    NodeName,
    Peer,
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.node import Node
from pinfold.core.node.state import Copy as NodeCopy
from pinfold.core.node.state import NodeConfig, NodeState, OpKind, TierRoom
from pinfold.core.reports import Condition

NOW: Final = 1
"""The constant time in every world.

Time is not modeled. Instead, a timer step makes one timer due and then delivers a `Tick`.
"""

DIRECTORY: Final = Peer("directory/0")
LAYOUT: Final = Layout()
KEY: Final = Key("t", "m", "1", LAYOUT, "g", 1)
SPEC: Final = Spec(group_id(KEY), KEY, (8,))
CHECKSUMS: Final = (7,)
MANIFEST: Final = manifest_hash(SPEC.checksum, SPEC.sizes, CHECKSUMS)
NEVER_MS: Final = 10**9
CONFIG: Final = DirectoryConfig(
    grace_ms=0,
    backoff_ms=0,
    high=1000,
    low=1000,
    repair_ms=NEVER_MS,
    absent_limit_ms=NEVER_MS,
    check_all_every=1,
)
GONE: Final = make_tla_record(role="GONE", node=None, absent=False)
NO_NODE_COPY: Final = make_tla_record(ph="none", touch=0, serve=frozenset(), bad=False)
CONDITION_NAMES: Final = {
    Condition.RESERVED: "reserved",
    Condition.VERIFIED: "verified",
    Condition.FREEING: "freeing",
}
FACT_NAMES: Final = {
    reports.Sealed: "sealed",
    reports.CopyDone: "done",
    reports.CopyFailed: "failed",
    reports.Freed: "freed",
}
NOTICES: Final = (
    orders.Registered,
    orders.NameTaken,
    orders.RegisterAgain,
    orders.FencedOff,
    orders.HeartbeatSeen,
)
ORDER_NAMES: Final = {orders.Reserve: "reserve", orders.Fetch: "fetch", orders.Free: "free"}

View = tuple[int, int, frozenset[int], int]


def node_name(node_number: int) -> NodeName:
    return NodeName(f"n{node_number}")


def client_name(session_number: int) -> Peer:
    return Peer(f"client/s{session_number}")


def make_node_config(n: int) -> NodeConfig:
    return NodeConfig(
        node_name(n),
        Peer(f"node/n{n}"),
        (DIRECTORY,),
        (TierRoom(Tier.DRAM, 64, high_percent=100),),
        group_slots=1,
    )


@define
class World:
    """The state of a directory, its nodes and the network. Treated as immutable.

    `msgs` holds every message ever sent as `(target, message)`, by its interned number. `left`
    holds the remaining budgets. The other ID fields map the implementation's IDs to the model's
    numbers.
    """

    directory: Directory
    nodes: tuple[Node, ...]
    msgs: dict[int, tuple[str, Any]]
    left: tuple[int, ...]
    sessions: tuple[int, ...]
    copy_ids: tuple[CopyId, ...] = ()
    epochs: tuple[int, ...] = ()
    incarnations: tuple[tuple[int, ...], ...] = ()
    boots: tuple[int, ...] = ()
    tokens: tuple[tuple[str, int], ...] = ()
    tables: dict[str, dict[Any, Any]] = field(factory=dict)
    """The committed metadata tables, kept only if the directory may restart."""
    parts: list[int] = field(factory=lambda: [-1, -1])
    """Cached IDs of the directory's and the nodes' TLA+ model state; -1 if not yet computed."""


class AssumptionViolated(Exception):
    """Raised when the state machines violate an assumption of the model."""


class Projection:
    """The refinement mapping from worlds to interned model states."""

    def __init__(self, model_slice: ModelConfiguration, states: StatePool) -> None:
        self.slice = model_slice
        self.states = states
        self.copies = range(1, model_slice.copies + 1)

    def project_world(self, world: World) -> View:
        put = self.states.parts.intern_value
        parts = world.parts
        if parts[0] < 0:
            parts[0] = put(self._project_directory(world))
        if parts[1] < 0:
            parts[1] = put(
                tuple([self._project_node(world, n) for n in range(1, self.slice.nodes + 1)])
            )
        return (
            parts[0],
            parts[1],
            frozenset(world.msgs),
            put(make_tla_record(**dict(zip(BUDGETS, world.left, strict=True)))),
        )

    def _project_directory(self, world: World) -> Any:
        state = world.directory.state
        group = state.groups.get(SPEC.group)
        listed = {copy.id: copy for copy in state.copies.get(SPEC.group, ())}
        pins: dict[tuple[int, CopyId], int] = {}
        refs: dict[int, int] = {}
        for hold in state.holds.values():
            if not hold.lost and hold.copy == NO_COPY:
                refs[hold.id.session] = refs.get(hold.id.session, 0) + 1
            elif not hold.lost:
                pins[(hold.id.session, hold.copy)] = pins.get((hold.id.session, hold.copy), 0) + 1
        ids = [world.copy_ids[c - 1] if c <= len(world.copy_ids) else NO_COPY for c in self.copies]
        names = [node_name(n) for n in range(1, self.slice.nodes + 1)]
        nodes = [state.nodes[name] for name in names]
        writing = group is not None and group.state.name == "WRITING"
        return make_tla_record(
            term=state.meta.term,
            state="NONE" if group is None else group.state.name,
            reason="NONE" if group is None else group.reason.name,
            epoch=len(world.epochs),
            leaving=group is not None and group.leaving,
            target=0 if group is None else self.copy_number(world, group.target),
            writer=world.sessions.index(group.writer) + 1
            if writing and group is not None
            else None,
            created=0
            if group is None
            else [c.revision for c in world.copy_ids].index(group.created) + 1,
            born=len(world.copy_ids),
            list=tuple(
                [self._project_directory_copy(listed[i]) if i in listed else GONE for i in ids]
            ),
            pins=tuple([tuple([pins.get((s, i), 0) for i in ids]) for s in world.sessions]),
            refs=tuple([refs.get(s, 0) for s in world.sessions]),
            open=tuple([s in state.sessions for s in world.sessions]),
            alive=tuple([node.alive for node in nodes]),
            inc=tuple(
                [world.incarnations[n].index(node.incarnation) + 1 for n, node in enumerate(nodes)]
            ),
            boot=tuple([int(node.boot.rpartition("-")[2]) for node in nodes]),
            unconfirmed=tuple(
                [
                    node.unconfirmed and self._incarnation_number(world, n, node.unconfirmed)
                    for n, node in enumerate(nodes, 1)
                ]
            ),
            ready=tuple(
                [
                    name in state.membership.links and state.membership.links[name].ready
                    for name in names
                ]
            ),
            num=tuple(
                [state.membership.numbers.get(node.name, 0) if node.alive else 0 for node in nodes]
            ),
            ordered=tuple([state.ordered.get(i, 0) for i in ids]),
            out=frozenset(),
        )

    def _project_directory_copy(self, copy: Any) -> Any:
        return make_tla_record(role=copy.role.name, node=int(copy.node[1:]), absent=copy.absent)

    def copy_number(self, world: World, copy: CopyId) -> int:
        return 0 if copy == NO_COPY else world.copy_ids.index(copy) + 1

    def _project_node(self, world: World, node_number: int) -> Any:
        state = world.nodes[node_number - 1].state
        link = state.link
        incarnations = world.incarnations[node_number - 1]
        held = [
            state.copies.get(world.copy_ids[c - 1]) if c <= len(world.copy_ids) else None
            for c in self.copies
        ]
        return make_tla_record(
            boot=world.boots[node_number - 1],
            inc=incarnations.index(link.incarnation) + 1 if link.incarnation else 0,
            term=link.term,
            num=link.number,
            reg=link.registered,
            over=incarnations.index(link.over) + 1 if link.over else 0,
            fenced=state.fenced,
            has=tuple(
                [
                    NO_NODE_COPY if copy is None else self._project_node_copy(world, state, copy)
                    for copy in held
                ]
            ),
        )

    def _project_node_copy(self, world: World, state: NodeState, copy: NodeCopy) -> Any:
        tokens = dict(world.tokens)
        loads = [
            op
            for op in state.ops.values()
            if op.kind is OpKind.LOAD and op.copy == copy.id and op.token in tokens
        ]
        serve = frozenset([tokens[op.token] for op in loads])
        touch = sum(
            [state.guard_counts.get((copy.id, place.instance.tier), 0) for place in copy.places]
        ) - len(loads)
        return make_tla_record(
            ph=model_phase_of_copy(state, copy), touch=touch, serve=serve, bad=bool(copy.failed)
        )

    def project_messages(self, world: World, ready: Ready) -> dict[int, tuple[str, Any]]:
        """Return the messages that a step has sent, keyed by their interned model messages.

        Messages that the model lacks are omitted: responses to clients, `PeerGone`, and a
        `HeartbeatSeen` that requests no inventory.
        """
        messages: dict[int, tuple[str, Any]] = {}
        for output in (*ready.send, *ready.reply):
            for target, message in split_report_into_single_items(output.target, output.message):
                projected = self._project_message(world, target, message)
                if projected is not None:
                    messages[self.states.messages.intern_value(projected)] = (target, message)
        return messages

    def _project_message(self, world: World, target: str, message: Any) -> Any:
        n = int(target[6:]) if target.startswith("node/") else 0
        if isinstance(message, orders.Order):
            return self._project_order(world, n, message)
        if isinstance(message, NOTICES):
            return self._project_registration_message(world, n, message)
        if isinstance(message, requests.Read):
            c = dict(world.tokens)[message.token]
            return make_tla_record(k="read", n=n, src=self.copy_number(world, message.copy), c=c)
        if n and isinstance(message, requests.Blocks | requests.NodeRefused):
            if (
                isinstance(message, requests.NodeRefused)
                and message.refusal.reason == "NotVerified"
            ):
                return None
            return make_tla_record(
                k="blocks" if isinstance(message, requests.Blocks) else "refused",
                c=dict(world.tokens)[message.token],
            )
        if isinstance(message, reports.Register):
            n = int(message.node[1:])
            over = self._incarnation_number(world, n, message.over) if message.over else 0
            return make_tla_record(
                k="register", n=n, boot=int(message.boot.rpartition("-")[2]), over=over
            )
        if isinstance(message, reports.Report):
            fact = message.facts[0]
            return make_tla_record(
                k="fact",
                n=int(message.node[1:]),
                inc=self._incarnation_number(world, int(message.node[1:]), message.incarnation),
                f=FACT_NAMES[type(fact)],
                c=self.copy_number(world, fact.copy),
            )
        if isinstance(message, reports.Inventory):
            return self._project_inventory(world, message)
        return None

    def _incarnation_number(self, world: World, node_number: int, incarnation: int) -> int:
        return world.incarnations[node_number - 1].index(incarnation) + 1

    def _project_order(self, world: World, node_number: int, order: orders.Order) -> Any:
        body = order.body
        src = self.copy_number(world, body.source_copy) if isinstance(body, orders.Fetch) else 0
        at = int(body.source[1:]) if isinstance(body, orders.Fetch) else None
        return make_tla_record(
            k="order",
            n=node_number,
            term=order.term,
            inc=self._incarnation_number(world, node_number, order.incarnation),
            num=order.number,
            op=ORDER_NAMES[type(body)],
            c=self.copy_number(world, body.copy),
            src=src,
            at=at,
        )

    def _project_registration_message(self, world: World, node_number: int, notice: Any) -> Any:
        inc = self._incarnation_number(world, node_number, notice.incarnation)
        if isinstance(notice, orders.Registered):
            return make_tla_record(
                k="registered",
                n=node_number,
                term=notice.term,
                boot=int(notice.boot.rpartition("-")[2]),
                inc=inc,
            )
        if isinstance(notice, orders.NameTaken):
            return make_tla_record(
                k="taken",
                n=node_number,
                term=notice.term,
                boot=int(notice.boot.rpartition("-")[2]),
                inc=inc,
            )
        if isinstance(notice, orders.RegisterAgain):
            return make_tla_record(k="again", n=node_number, term=notice.term, inc=inc)
        if isinstance(notice, orders.FencedOff):
            return make_tla_record(
                k="fenced",
                n=node_number,
                term=notice.term,
                inc=inc,
                boot=int(notice.boot.rpartition("-")[2]),
            )
        return (
            make_tla_record(k="ask", n=node_number, term=notice.term, inc=inc)
            if notice.inventory
            else None
        )

    def _project_inventory(self, world: World, message: reports.Inventory) -> Any:
        n = int(message.node[1:])
        conditions = {entry.copy: CONDITION_NAMES[entry.condition] for entry in message.entries}
        has = [
            conditions.get(world.copy_ids[c - 1], "none") if c <= len(world.copy_ids) else "none"
            for c in self.copies
        ]
        inc = self._incarnation_number(world, n, message.incarnation)
        return make_tla_record(
            k="inventory", n=n, inc=inc, term=message.term, num=message.number, has=tuple(has)
        )


def split_report_into_single_items(target: str, message: Any) -> list[tuple[str, Any]]:
    """Split a report into one report per fact.

    This allows more delivery orders than any real transport produces.
    """
    if isinstance(message, reports.Report):
        return [
            (target, reports.Report(message.node, message.incarnation, (fact,)))
            for fact in message.facts
        ]
    return [(target, message)]


def model_phase_of_copy(state: NodeState, copy: NodeCopy) -> str:
    """Return the model's phase (`ph`) for a copy on a node."""
    if copy.condition is Condition.VERIFIED:
        return "verified"
    if copy.condition is Condition.FREEING:
        return "freeing"
    if copy.failed:
        return "failed"
    kinds = [op.kind for op in state.ops.values() if op.copy == copy.id]
    if copy.id in state.jobs:
        return (
            "filling"
            if OpKind.STORE in kinds
            else "checking"
            if OpKind.VERIFY in kinds
            else "asked"
        )
    if OpKind.STORE in kinds:
        return "storing"
    if OpKind.VERIFY in kinds:
        return "verifying"
    return "stored" if copy.stored_mask else "reserved"


def make_initial_world(model_slice: ModelConfiguration) -> World:
    """Return the initial world of a model configuration.

    Every node is registered and has sent its first inventory, every session is open, and nothing is
    in flight.
    """
    directory = Directory(CONFIG, Directory.blank("spec"))
    outputs = [directory.start(NOW)]
    nodes = []
    incarnations = []
    sessions = []
    for n in range(1, model_slice.nodes + 1):
        node = Node(make_node_config(n), f"n{n}-1")
        nodes.append(node)
        outputs += exchange_messages_until_idle(directory, node, Tick())
        incarnations.append((directory.state.nodes[node_name(n)].incarnation,))
    for s in range(1, model_slice.sessions + 1):
        outputs.append(directory.step(OpenSession(client_name(s), f"token{s}", "", 100_000), NOW))
        sessions.append(outputs[-1].reply[0].message.answer.session)
    tables: dict[str, dict[Any, Any]] = {}
    if model_slice.budget.get("restart"):
        for ready in outputs:
            tables = apply_writes(tables, ready.persist)
    return World(
        directory,
        tuple(nodes),
        {},
        model_slice.initial_budgets(),
        tuple(sessions),
        incarnations=tuple(incarnations),
        boots=(1,) * model_slice.nodes,
        tables=tables,
    )


def exchange_messages_until_idle(directory: Directory, node: Node, event: Any) -> list[Ready]:
    """Give a node an event, and exchange messages with the directory until none is left.

    Return the outputs of the directory's steps.
    """
    steps = []
    waiting = list(node.step(event, NOW).send)
    while waiting:
        send = waiting.pop(0)
        if send.target == DIRECTORY:
            steps.append(directory.step(send.message, NOW))
            waiting += steps[-1].send
        elif send.target == node.config.address:
            waiting += node.step(send.message, NOW).send
    return steps


def apply_writes(
    tables: dict[str, dict[Any, Any]], writes: tuple[effects.Write, ...]
) -> dict[str, dict[Any, Any]]:
    """Return the tables after one commit, without modifying the original ones."""
    after = dict(tables)
    for table in {table: None for table, _, _ in writes}:
        after[table] = dict(after.get(table, {}))
    for table, key, stored in writes:
        if stored is None:
            after[table].pop(key, None)
        else:
            after[table][key] = stored
    return after


def record_ids_issued_by_directory(world: World, ready: Ready) -> World:
    """Add the copy IDs, epochs and incarnations that a directory step has issued to the world.

    Only epochs in committed writes count, in the order of the writes.
    """
    state = world.directory.state
    new_copies = sorted(
        [copy.id for copy in state.copies.get(SPEC.group, ()) if copy.id not in world.copy_ids]
    )
    epochs = list(world.epochs)
    for table, _, stored in ready.persist:
        if table == effects.GROUPS and stored is not None:
            epoch = stored.group.epoch
            if epochs and epoch < epochs[-1]:
                raise AssumptionViolated(f"EPOCH-1: epoch {epoch} after {epochs[-1]}")
            if not epochs or epoch > epochs[-1]:
                epochs.append(epoch)
    all_incarnations = []
    for n, incarnations in enumerate(world.incarnations, 1):
        incarnation = state.nodes[node_name(n)].incarnation
        all_incarnations.append(
            incarnations if incarnation in incarnations else (*incarnations, incarnation)
        )
    return evolve(
        world,
        copy_ids=(*world.copy_ids, *new_copies),
        epochs=tuple(epochs),
        incarnations=tuple(all_incarnations),
    )


def map_fetch_tokens_to_model_copies(world: World, node: Node) -> World:
    """Add a node's new fetch tokens to the world, each mapped to its copy's model number."""
    tokens = dict(world.tokens)
    for token, copy in node.state.fetch_tokens.items():
        tokens.setdefault(token, world.copy_ids.index(copy) + 1)
    return evolve(world, tokens=tuple(tokens.items()))
