"""The client machine's records: what it has asked, what it holds, what it believes; and its
configuration.

Records are treated as frozen: a change puts a new record into a table. Only those of calls and
exchanges are changed where they are, and `copy` copies them.
Who waits for what is always in here, never in a closure: a call names the number, the exchanges or
the instant it waits for.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from enum import IntEnum
from typing import Any

from attrs import define, field

from pinfold.core.answers import HoldLine, Route
from pinfold.core.client.calls import CallId, Done, Op
from pinfold.core.client.pacing import Breaker, BreakerLimits, TokenBucket, full
from pinfold.core.commands import Batch, Body, Unpin, Unref
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, HoldId, HoldKind, NodeName, Peer, SessionId, Tier

BACKGROUND: CallId = ""
"""The owner of what nobody waits for any more: cancels, releases, aborts, the session's own
messages.
"""


class Degradation(IntEnum):
    """Client behavior when the directory or a node is unreachable, or no copy is readable."""

    ERROR = 0
    """Fail the call."""
    RECOMPUTE = 1
    """Fail the call and advise recomputing the group."""
    LOCAL_ONLY = 2
    """Read from the near node using cached routes, without contacting the directory. Changes are
    refused.
    """
    REFUSE = 3
    """Fail with `Degraded`: the caller should reject the request (for example, a long context)."""


@define(frozen=True)
class ClientConfig:
    """Client configuration, in ms and bytes. A field's docstring is the description of its
    setting.
    """

    client: Peer
    """This client's transport address, `client/<token>`."""
    directories: tuple[Peer, ...]
    """Addresses of one shard's directory. The next is tried when one does not respond."""
    boot: str
    """Unique ID of this client instance, used as the prefix of its session tokens."""
    seed: int = 0
    """Seed for retry jitter."""
    session_name: str = ""
    """Name under which this client shares holds with others. Empty for a private session."""
    join_session: bool = False
    """Join the existing sessions of that name instead of replacing them."""
    lease_ms: int = 10_000
    """Session lease. The directory releases a client's holds after this long without a
    keepalive.
    """
    keep_session: bool = False
    """Keep the session alive even when there are no calls and no holds."""
    near: NodeName = NodeName("")
    """Name of the preferred node for reads, and the only node used in `local_only` degradation."""

    timeout_ms: int = 10_000
    """Default timeout of a call."""
    attempt_ms: int = 250
    """How long to wait for the directory's response before resending a request."""
    node_attempt_ms: int = 1_000
    """How long to wait for a node's response before resending a request."""
    backoff_ms: int = 20
    """Initial retry delay. Grows exponentially, with jitter."""
    backoff_max_ms: int = 2_000
    """Longest retry delay."""
    await_slice_ms: int = 1_000
    """Duration of one long poll (`Await`) at the directory. Bounds the delay caused by a lost
    response.
    """
    reserve_wait_ms: int = 2_000
    """How long a write retries at a node that has not yet received the directory's reservation for
    it.
    """
    background_ms: int = 60_000
    """How long a background cancel, release or abort is retried. The client then abandons its
    session, and lease expiry releases the session's holds.
    """

    calls_max: int = 16_384
    """Maximum calls in flight."""
    queue_max: int = 16_384
    """Maximum commands waiting for a sequence number. Releases may exceed it, by at most one per
    hold.
    """
    window: int = 32
    """Maximum unacknowledged sequence numbers. Must not exceed `directory.window`."""
    batch_max: int = 256
    """Maximum queued commands combined into one batch. Must not exceed `directory.batch_items`."""
    batch_blocks_max: int = 4_096
    """Maximum total blocks of the groups created in one batch, which bounds the message size."""
    locate_max: int = 4_096
    """Maximum groups per lookup request. Must not exceed `directory.locate_groups_max`."""
    holds_max: int = 65_536
    """Maximum holds (pins and refs) of the client."""
    routes_max: int = 65_536
    """Maximum entries in the route cache (known group locations)."""
    peers_max: int = 1_024
    """Maximum peers for which circuit breaker state is kept."""
    aborts_max: int = 256
    """Maximum background aborts of unfinished writes in flight to nodes."""
    lost_holds_max: int = 4_096
    """Number of most recently lost holds that are remembered."""
    route_attempts: int = 4
    """Maximum attempts of a read whose route turns out to be stale."""
    put_attempts: int = 3
    """Maximum attempts of a put whose node fails."""
    node_attempts: int = 3
    """Maximum times that one request is sent to a node."""

    calls_per_s: int = 0
    """Client-side rate limit in calls per second. 0 disables it. Releases are never limited."""
    calls_burst: int = 100
    """Burst size of the call rate limit."""
    retries_per_s: int = 200
    """Retry budget in retries per second."""
    retries_burst: int = 400
    """Burst size of the retry budget."""
    breaker: BreakerLimits = BreakerLimits()

    write_chunk_bytes: int = 1 << 20
    """Target payload size of one write request to a node."""
    write_window: int = 8
    """Maximum write requests in flight per put."""
    read_chunk_bytes: int = 1 << 20
    """Target payload size of one read request to a node."""
    chunk_blocks_max: int = 256
    """Maximum blocks in one request to a node."""
    read_window: int = 8
    """Maximum read requests in flight per get."""
    flight_bytes_max: int = 64 << 20
    """Maximum bytes in flight to and from one node, across all calls. May be exceeded by one
    request.
    """
    degradation: Degradation = Degradation.ERROR
    """Behavior when the cluster is unreachable: `error` fails the call, `recompute` also advises
    recomputing, `local_only` reads from `client.near` using cached routes, and `refuse` fails with
    `Degraded`.
    """
    wait_joined: bool = True
    """When another client is writing the same group, a put waits until it is readable. If false, it
    fails with `NotSealed`.
    """
    host: str = ""
    """A label of this host. New chains prefer nodes with the writer's label. Empty: derived from
    the kernel's boot ID.
    """
    optimistic_reads: bool = True
    """Deprecated, and without effect: a read takes a pin only if the caller asks for one."""


@define
class Timer:
    """When to act on something that was sent.

    `waiting`: an answer is due; else: it is to be sent (again) then.
    """

    due: int
    attempts: int = 0
    waiting: bool = False


@define
class Queued:
    """A command that has no number yet, so surely nothing of it has happened.

    `alone`: it shares its number with none.
    """

    owner: CallId
    slot: str
    body: Body | Batch
    alone: bool = False


@define
class Numbered:
    """One number without an answer, and whose commands it stands for.

    `cancelled`: `Cancel` is sent in place of `body` now. `early`: was told `Early`.

    `give_up` 0: its owners' deadlines bound it.
    """

    sequence: int
    items: tuple[Queued, ...]
    timer: Timer
    cancelled: bool = False
    early: bool = False
    give_up: int = 0
    released: tuple[str, ...] = ()
    """Requests that a later number has released: what this one took for them has ended."""

    @property
    def body(self) -> Body | Batch:
        """What travels."""
        if len(self.items) == 1:
            return self.items[0].body
        return Batch(tuple([item.body for item in self.items]))  # type: ignore[misc]  # a Batch shares its number with none

    @property
    def owners(self) -> list[CallId]:
        """The calls that wait for it."""
        return [item.owner for item in self.items if item.owner != BACKGROUND]


@define
class Exchange:
    """A message with a token, repeated as it is until its answer comes. `target` "" is the
    directory.

    `slot` says which step of its owner it belongs to. `give_up` 0: its owner's deadline bounds it.
    """

    token: str
    target: Peer
    message: Any
    owner: CallId
    slot: str
    started: int
    timer: Timer
    give_up: int = 0
    extra_ms: int = 0
    """How much longer than usual an answer may take (an `Await` waits at the directory)."""
    size: int = 0
    """Payload that it sends or asks for, in bytes."""
    sharers: tuple[tuple[CallId, GroupId], ...] = ()
    """The calls that wait for a `Locate` of all their groups."""


class SessionPhase(IntEnum):
    NONE = 0
    OPENING = 1
    OPEN = 2
    CLOSING = 3


@define
class Session:
    """`opening` rises with each session that has ended, so that a token never opens two.

    `renewed_at`: when the last answered opening or renewal was sent; the lease counts from then or
    later.
    """

    phase: SessionPhase = SessionPhase.NONE
    opening: int = 1
    id: SessionId = SessionId(0)
    lease_ms: int = 0
    renewed_at: int = 0
    renew_at: int = 0
    over: SessionId = SessionId(0)
    """The newest session of our name, which the next opening ends."""
    found: tuple[HoldLine, ...] = ()
    """What the name had already when this session was opened."""


@define
class Held:
    """A hold that this client has to give back."""

    kind: HoldKind
    request: str


@define
class CachedRoute:
    """`near` is what it was asked with; `(term, revision)` when it was true."""

    route: Route
    near: NodeName
    term: int
    revision: int
    reads: int = 0


@define
class Part:
    """What one `Blocks` brought: from position `at` of the blocks asked for."""

    at: int
    sizes: tuple[int, ...]
    checksum: str
    checksums: tuple[int, ...]
    tier: Tier
    data: tuple[Any, ...]


@define
class CallRecord:
    """A call without an answer.

    It waits for its number (`queued` or `sequence`), for `tokens`, for a route (`sought`), for
    `sleep_until`, or for room on the way to a node (`stalled`).
    """

    call: CallId
    op: Op
    started: int
    deadline: int
    step: str = "start"
    attempt: int = 0
    waits: int = 0
    """Pauses taken in a row; the next one is longer."""
    queued: bool = False
    sequence: int = 0
    tokens: tuple[str, ...] = ()
    sought: str = ""
    """The token of the `Locate` that it shares with others."""
    stalled: Peer = Peer("")
    sleep_until: int = 0
    put_off: Refusal | None = None
    """Why it pauses: a refusal that time may cure."""
    hold: HoldId | None = None
    """Taken for this call; released when it ends, unless handed over."""
    route: Route | None = None
    promise: str = ""
    """Under this token the directory tells when what is being written can be read; among `tokens`
    once that has begun.
    """
    writing: Peer | None = None
    """The node at which `copy` is being written; told `AbortWrite` unless the put succeeds."""
    copy: CopyId | None = None
    avoid: NodeName = NodeName("")
    """The last node at which the writing has failed."""
    unknown_until: int = 0
    """Until then the node may not have heard of `copy`; 0 once it has."""
    unsure: bool = False
    """An earlier attempt may have had its effect after all."""
    cursor: int = 0
    """The next block to ask for or to write, as a position."""
    parts: tuple[Part, ...] = ()
    rotten: Refusal | None = None
    """The first answer that said that the bytes are not those that were sealed."""
    stored: Done | None = None
    """The result of a put that waits for further copies."""
    write_began: int | None = None
    """Set if the write is a sample of its node's bandwidth."""


@define
class ClientState:
    """All there is.

    `(term, revision)` is the newest truth used so far: older answers to queries are asked again.
    """

    random: int
    calls_bucket: TokenBucket
    retries_bucket: TokenBucket
    tokens: int = 0
    directory: int = 0
    """Index into `config.directories`."""
    session: Session = field(factory=Session)
    has_resumed: bool = False
    """Our first session has taken its place in our name. Later ones end nobody: whoever came after
    us may be at work.
    """
    next_sequence: int = 1
    term: int = 0
    revision: int = 0
    numbers: dict[int, Numbered] = field(factory=dict)
    """In ascending order."""
    queue: deque[Queued] = field(factory=deque)
    releases: deque[Unpin | Unref] = field(factory=deque)
    """Given a number before anything in `queue`."""
    exchanges: dict[str, Exchange] = field(factory=dict)
    calls: dict[CallId, CallRecord] = field(factory=dict)
    holds: dict[HoldId, Held] = field(factory=dict)
    """HOLD-1 as far as this client knows: handed to callers, or in use by calls."""
    lost_holds: tuple[HoldId, ...] = ()
    """Ended by the directory or with their session; the newest last, the oldest forgotten at the
    limit.
    """
    routes: OrderedDict[GroupId, CachedRoute] = field(factory=OrderedDict)
    """The least recently used first."""
    left: OrderedDict[GroupId, int] = field(factory=OrderedDict)
    """Groups without a route that this client has had moved or evicted, or whose route was of no
    use any more, and a revision: an older copy is not read without asking, wherever it still lies.
    Until a route is known again; the oldest are forgotten at `routes_max`.
    """
    breakers: dict[Peer, Breaker] = field(factory=dict)
    """Peers that have failed since their last answer."""
    heard: dict[Peer, int] = field(factory=dict)
    """When each node has last answered, the latest one last."""
    flights: dict[Peer, int] = field(factory=dict)
    """Payload under way to and from each node, in bytes."""
    stalled: dict[Peer, dict[CallId, None]] = field(factory=dict)
    """Calls that wait until less is under way, in order."""
    counters: dict[str, int] = field(factory=dict)
    alarm: int | None = None
    """Nothing is due before it."""
    node_names: dict[Peer, NodeName] = field(factory=dict)
    """Of the nodes that this client has written to."""
    old_sessions: tuple[SessionId, ...] = ()
    """Sessions that held something in a replaced cluster. Using such an ID again would make old
    hold IDs valid.
    """
    refreshing: dict[GroupId, None] = field(factory=dict)
    """Groups whose routes the first read after `refresh_at` looks up again."""
    refresh_at: int = 0
    replicating: dict[CallId, None] = field(factory=dict)
    """Puts that wait for further copies. Only the first `REPLICATING_MAX` request them."""
    slow_writes: dict[NodeName, tuple[int, int]] = field(factory=dict)
    """By node: the number of slow writes in a row, and when the last write ended."""
    slow_nodes: tuple[NodeName, ...] = ()

    def copy(self) -> ClientState:
        new = ClientState(self.random, self.calls_bucket, self.retries_bucket)
        for name in _SCALARS:
            setattr(new, name, getattr(self, name))
        for name in _TABLES:
            setattr(new, name, getattr(self, name).copy())
        new.calls = {call: evolve(record) for call, record in self.calls.items()}
        new.exchanges = {token: evolve(exchange) for token, exchange in self.exchanges.items()}
        new.refreshing, new.refresh_at, new.replicating = (
            self.refreshing.copy(),
            self.refresh_at,
            self.replicating.copy(),
        )
        new.slow_writes, new.slow_nodes = self.slow_writes.copy(), self.slow_nodes
        new.stalled = {peer: calls.copy() for peer, calls in self.stalled.items()}
        return new

    @property
    def low(self) -> int:
        """The lowest number without an answer (rule 1)."""
        return next(iter(self.numbers), self.next_sequence)


_TABLES = (
    "numbers",
    "queue",
    "releases",
    "holds",
    "routes",
    "left",
    "breakers",
    "heard",
    "flights",
    "counters",
    "node_names",
)
_SCALARS = (
    "tokens",
    "directory",
    "session",
    "has_resumed",
    "next_sequence",
    "term",
    "revision",
    "lost_holds",
    "alarm",
    "old_sessions",
)


def fresh(config: ClientConfig) -> ClientState:
    return ClientState(config.seed, full(config.calls_burst), full(config.retries_burst))


def audit(state: ClientState, config: ClientConfig) -> tuple[str, ...]:
    """What is wrong with a state: always nothing.

    Every call has something that will wake it, no table exceeds its limit, and every number,
    exchange and hold belongs to somebody (ANSWER-1, ONCE-1, HOLD-1 on the client's side).
    """
    wrong: list[str] = []
    if list(state.numbers) != sorted(state.numbers) or any(
        n >= state.next_sequence for n in state.numbers
    ):
        wrong.append("sequence numbers out of order")
    if state.numbers and state.next_sequence - state.low > config.window:
        wrong.append("more sequence numbers in flight than the window allows")
    queued = [item.owner for item in state.queue]
    for call, record in state.calls.items():
        if record.queued != (call in queued):
            wrong.append(f"call {call}: queued is {record.queued}")
        if not (
            record.queued
            or record.sequence
            or record.tokens
            or record.sought
            or record.stalled
            or record.sleep_until
        ):
            wrong.append(f"call {call} waits for nothing in step {record.step}")
        if record.sequence and call not in state.numbers[record.sequence].owners:
            wrong.append(f"call {call} waits for another call's sequence number")
        waits_for = (*record.tokens, *([record.sought] if record.sought else ()))
        wrong.extend(
            f"call {call} waits for a lost exchange {t}"
            for t in waits_for
            if t not in state.exchanges
        )
        if record.stalled and call not in state.stalled.get(record.stalled, ()):
            wrong.append(f"call {call} waits for capacity but is not queued")
        if record.hold is not None and record.hold not in state.holds:
            wrong.append(f"call {call} uses an unknown hold {record.hold}")
    wrong += [
        f"sequence number {number.sequence} has the wrong owner"
        for number in state.numbers.values()
        if any(state.calls[owner].sequence != number.sequence for owner in number.owners)
    ]
    flights: dict[Peer, int] = {}
    for exchange in state.exchanges.values():
        if exchange.size:
            flights[exchange.target] = flights.get(exchange.target, 0) + exchange.size
    if flights != state.flights:
        wrong.append(f"{state.flights} bytes are recorded as in flight, expected {flights}")
    wrong += [
        f"exchange {token} has a wrong owner"
        for token, exchange in state.exchanges.items()
        if exchange.owner != BACKGROUND and token not in state.calls[exchange.owner].tokens
    ]
    for name, size, limit in (
        ("calls", len(state.calls), config.calls_max + config.holds_max),
        ("routes", len(state.routes), config.routes_max),
        ("abandoned groups", len(state.left), config.routes_max),
        ("breakers", len(state.breakers), config.peers_max),
        ("lost holds", len(state.lost_holds), config.lost_holds_max),
    ):
        if size > limit:
            wrong.append(f"{size} {name}, the limit is {limit}")
    return tuple(wrong)
