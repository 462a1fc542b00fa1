"""The final phase of a simulated run, which checks that the cluster reaches quiescence (LIVE-1).

Faults stop, every process is either running or gone, and callers release their holds. Within
bounded virtual time, nothing may be left over, and every copy that should be readable must be
readable.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import commands as c
from pinfold.core.audit import audit
from pinfold.core.client.calls import CloseSessionOp, Do, Done, ReadRoute
from pinfold.core.client.state import SessionPhase
from pinfold.core.directory import Directory
from pinfold.core.directory.records.holds import each
from pinfold.core.directory.state import DirectoryState, Owner
from pinfold.core.ids import HoldKind, NodeName, Role, SessionId
from pinfold.verify.history import check as history_check
from pinfold.verify.simulator.checks import broken, same_facts
from pinfold.verify.simulator.config import SHELLS, STORE
from pinfold.verify.simulator.model import CLIENTS, Kept, Run

SETTLE_MS = 15_000
"""The time within which all leases, absence limits, deadlines and backoff must have expired."""

OPERATOR = "client/a"


def finish(run: Run) -> None:
    """Stop all faults, release all holds and close all sessions, with checks after each stage."""
    ms = run.world.shape.ms
    run.world.heal()
    for shell in SHELLS:
        run.shell_ends(shell)
    # Let messages in flight arrive: one from a crashed process may still fence a live one.
    run.world.advance(ms(1_000))
    for client in CLIENTS:
        if client not in run.world.members:
            run.world.start_client(client)
        # This command makes a restarted client resume its named session and learn its holds.
        run.ask(client, Do(c.ReleaseRequest("")), ms(5_000))
    for name in run.world.shape.names:
        run.ask(OPERATOR, Do(c.Drain(NodeName(name), False)), ms(5_000))
    _until(run, "every call is answered, every job has ended", _calm)
    holds_agree(run)
    read_what_is_held(run)
    release_everything(run)
    _until(run, "all holds are released", _released)
    close_sessions(run)
    _until(run, "nothing is left over", _at_rest)
    _same_as_store(run)
    _bytes_are_those_of_records(run)
    _clients_were_told_a_history(run)


def _until(run: Run, what: str, ready: Any) -> None:
    """Advance time until `find_blockers` returns an empty list.

    Raises a LIVE-1 violation with the remaining blockers after `SETTLE_MS`.
    """
    end = run.world.now + run.world.shape.ms(SETTLE_MS)
    while wrong := ready(run):
        if run.world.now >= end:
            raise broken("LIVE-1", f"not reached within {SETTLE_MS} ms: {what}: {wrong[:6]}")
        run.world.advance(run.world.shape.ms(250))


def _state(run: Run) -> DirectoryState:
    assert run.world.directory is not None
    return run.world.directory.state


def _calm(run: Run) -> list[str]:
    """List unfinished calls, commands, copy jobs and moves, and nodes that are not ready.

    A node is ready once it has registered and reported its inventory.
    """
    wrong = [f"call {number} {asked.op}" for number, asked in run.asked.items()]
    for member in run.world.clients():
        state = member.machine.state
        if state.numbers or state.releases or state.queue:
            wrong.append(
                f"{member.address} still has {len(state.numbers)} numbers and "
                f"{len(state.releases)} releases"
            )
        if state.holds and state.session.phase is not SessionPhase.OPEN:
            wrong.append(f"{member.address} has holds and no session")
    directory = _state(run)
    for member in run.world.nodes():
        node = member.machine
        if node.state.fenced:
            raise broken("LIVE-1", f"{node.boot} was fenced although no other node has its name")
        record = directory.nodes.get(node.config.name)
        link = directory.links.get(node.config.name)
        if record is None or record.boot != node.boot or link is None or not link.ready:
            wrong.append(f"{node.boot} is not ready")
        if node.state.jobs or node.state.works:
            wrong.append(
                f"{node.boot} still works: "
                f"{[*node.state.jobs.values(), *node.state.works.values()]}"
            )
    moving = [group for group in directory.groups.values() if group.target.revision >= 0]
    return wrong + [f"group {group.id.hex()[:6]} is {group.state.name}" for group in moving]


def _released(run: Run) -> list[str]:
    directory = _state(run)
    wrong = _calm(run)
    for member in run.world.clients():
        left = directory.held.get(_owner(member), ())
        wrong += [f"{member.address} released everything but still has {hold}" for hold in left]
    return wrong


def _at_rest(run: Run) -> list[str]:
    directory = _state(run)
    nodes = {member.machine.config.name: member.machine.inventory() for member in run.world.nodes()}
    wrong = [f"{one.invariant} {one.what}" for one in audit(directory, nodes, run.world.config)]
    wrong += [f"session {session} has not ended" for session in directory.sessions]
    wrong += [f"{waiter} waits" for waiter in directory.waiters]
    wrong += [
        f"{copy.id} is being freed"
        for copies in directory.copies.values()
        for copy in copies
        if copy.role is Role.FREEING
    ]
    for member in run.world.nodes():
        wrong += _space_adds_up(directory, member.machine)
    if run.world.shape.with_store:
        listed, there = set(directory.copies_at.get(STORE, ())), set(run.world.remote.copies())
        wrong += [f"the store has the orphaned object {copy}" for copy in sorted(there - listed)]
        wrong += [f"the store lacks {copy}" for copy in sorted(listed - there)]
    return wrong


def _space_adds_up(directory: DirectoryState, node: Any) -> list[str]:
    """Compare a quiescent node's slot usage with the directory's count (CAP-1)."""
    used = sum(slots.used for slots in node.state.slots.values())
    quarantined = sum(slots.quarantined for slots in node.state.slots.values())
    name = node.config.name
    link = directory.links[name]
    told = sum(fill.quarantined for fill in link.tiers)
    counted = directory.used.get(name, 0)
    if used != counted + quarantined or told != quarantined:
        return [
            (
                f"CAP-1 {name} uses {used} ({quarantined} quarantined), the directory counts "
                f"{counted} and {told}"
            )
        ]
    return []


def _owner(member: Any) -> Owner:
    return member.machine.config.session_name or SessionId(member.machine.state.session.id)


def holds_agree(run: Run) -> None:
    """Check that callers, clients and the directory agree on all holds (HOLD-1, HOLD-2)."""
    directory = _state(run)
    for member in run.world.clients():
        machine, client, owner = member.machine, member.address, _owner(member)
        there = {hold.id: hold for hold in each(directory, owner)}
        live = {hold for hold in there if not there[hold].lost}
        known = set(machine.state.holds)
        # Holds of an exited sibling client pass to the session name.
        for hold in [hold for hold in live - known if hold.session in run.shells]:
            left = there[hold]
            run.kept[client][hold] = Kept(hold, left.kind, left.group, left.request, left.copy)
            live.remove(hold)
        if live != known - set(directory.lost.get(owner, ())):
            raise broken(
                "HOLD-1", f"{client} has {sorted(known)}, the directory has {sorted(live)}"
            )
        # A restarted client must release the holds of its previous incarnation.
        for line in machine.state.session.found:
            if line.hold in known:
                run.kept[client].setdefault(
                    line.hold, Kept(line.hold, line.kind, line.group, line.request, line.copy)
                )
        given = {kept.hold for kept in run.kept[client].values()}
        if known - given:
            raise broken(
                "HOLD-1", f"{client} has holds that no caller received: {sorted(known - given)}"
            )


def read_what_is_held(run: Run) -> None:
    """Check that every pinned copy on a live node can be read.

    As for every read, the model compares the data with the sealed content.
    """
    directory = _state(run)
    reads: dict[int, tuple[str, Kept]] = {}
    outcomes: dict[Any, Any] = {}
    told = run.world.on_reply

    def listen(client: str, number: Any, outcome: Any) -> None:
        outcomes[number] = outcome
        told(client, number, outcome)

    def read(client: str, kept: Kept) -> None:
        assert kept.route is not None
        reads[run.ask(client, ReadRoute(kept.route), run.world.shape.ms(5_000))] = (client, kept)

    def left(run: Run) -> list[str]:
        for number in [number for number in reads if number in outcomes]:
            client, kept = reads.pop(number)
            outcome = outcomes[number]
            if isinstance(outcome, Done) or not _is_readable(_state(run), run, kept):
                continue
            # These two refusals mean only that the client gave up on the node, so retry.
            if outcome.refusal.reason not in ("BreakerOpen", "Unreachable"):
                raise broken(
                    "HOLD-1", f"{kept.copy} is pinned by {kept.hold}, and can't be read: {outcome}"
                )
            read(client, kept)
        return [f"{kept.copy} is not read by {client}" for client, kept in reads.values()]

    run.world.on_reply = listen
    for client in CLIENTS:
        for kept in list(run.kept[client].values()):
            if _is_readable(directory, run, kept):
                read(client, kept)
    _until(run, "pinned copies are read", left)
    run.world.on_reply = told


def _is_readable(directory: DirectoryState, run: Run, kept: Kept) -> bool:
    """Return whether the holder of a pin may rely on the copy's data."""
    hold = {hold.id: hold for hold in each(directory)}.get(kept.hold)
    if kept.route is None or not kept.route.address or hold is None or hold.lost:
        return False
    copy = next(copy for copy in directory.copies[kept.group] if copy.id == kept.copy)
    return copy.role is not Role.INCOMING and not copy.absent and copy.id not in run.world.damaged


def release_everything(run: Run) -> None:
    """Exit the engine and release every granted hold, retrying after temporary refusals."""
    run.engine_exits()

    def left(run: Run) -> list[str]:
        under_way = {
            getattr(getattr(asked.op, "body", None), "hold", None) for asked in run.asked.values()
        }
        for client in CLIENTS:
            for kept in [kept for kept in run.kept[client].values() if kept.hold not in under_way]:
                kept.releasing = True
                body = c.Unpin(kept.hold) if kept.kind is HoldKind.PIN else c.Unref(kept.hold)
                run.ask(client, Do(body), run.world.shape.ms(5_000))
        return [f"{client} still has {hold}" for client in CLIENTS for hold in run.kept[client]]

    _until(run, "every hold is released", left)


def close_sessions(run: Run) -> None:
    """Close one client's session cleanly, and crash the other client so that its lease expires."""
    run.ask(CLIENTS[0], CloseSessionOp(), run.world.shape.ms(5_000))
    run.world.advance(run.world.shape.ms(500))
    for client in CLIENTS:
        run.world.crash_client(client)
        run.kept[client].clear()
    run.asked.clear()


def _same_as_store(run: Run) -> None:
    """Check that the metadata store matches the directory's state (DUR-1)."""
    if not run.world.shape.memory:
        same_facts(Directory.load(run.world.store.load()), _state(run))


def _clients_were_told_a_history(run: Run) -> None:
    """Check the client history against LIN-1 and the other rules of `pinfold.verify.history`."""
    run.verdict = history_check.check(run.world.recorder.history(complete=True))
    if run.verdict.word == "violated":
        raise broken(run.verdict.violations[0].rule, "\n".join(run.verdict.lines()))


def _bytes_are_those_of_records(run: Run) -> None:
    """Check that each tier stores exactly the copies that its node records, except damaged ones."""
    for member in run.world.nodes():
        for tier in member.tiers:
            wanted = {
                copy.id
                for copy in member.machine.state.copies.values()
                for place in copy.places
                if place.instance.tier is tier
            }
            there = set(member.tiers[tier].copies())
            if not there <= wanted or (wanted - there) - set(run.world.damaged):
                raise broken(
                    "CAP-1",
                    f"{member.address} {tier.name} has {sorted(there)}, but its records list "
                    f"{sorted(wanted)}",
                )
