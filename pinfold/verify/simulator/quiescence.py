"""The final phase of a simulated run, which checks that the cluster reaches quiescence (LIVE-1).

Faults stop, every process is either running or gone, and callers release their holds. Within
bounded virtual time, nothing may be left over, and every copy that should be readable must be
readable.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from pinfold.core import commands
from pinfold.core.audit import audit_cluster
from pinfold.core.client.calls import CloseSessionOp, Do, Done, ReadRoute
from pinfold.core.client.state import SessionPhase
from pinfold.core.directory import Directory
from pinfold.core.directory.records.holds import iter_holds
from pinfold.core.directory.state import DirectoryState, Owner
from pinfold.core.ids import HoldId, NodeName, Role, SessionId
from pinfold.verify.promises.records import is_absent
from pinfold.verify.simulator.checks import check_loaded_records_match_committed, make_violation
from pinfold.verify.simulator.config import SIBLING_CLIENTS, STORE
from pinfold.verify.simulator.model import CLIENTS, GrantedHold, Run
from pinfold.verify.simulator.service import advance_until, check_service, submit


def quiesce_and_check(run: Run) -> None:
    """Stop all faults, release all holds and close all sessions, with checks after each stage."""
    ms = run.scale_ms
    run.world.heal()
    for sibling in SIBLING_CLIENTS:
        run.kill_client_that_shares_session(sibling)
    # Let the messages in flight arrive first, because a crashed process's message may still fence a
    # live process.
    run.world.advance(ms(1_000))
    for client in CLIENTS:
        if client not in run.world.members:
            run.world.start_client(client)
        # This command makes a restarted client resume its named session and learn its holds.
        submit(run, Do(commands.ReleaseRequest("")), client)
    for name in run.world.shape.node_names:
        submit(run, Do(commands.Drain(NodeName(name), False)))
    advance_until(run, "every call is answered, every job has ended", _list_unfinished_work)
    check_clients_and_directory_agree_on_holds(run)
    check_pinned_copies_readable(run)
    release_all_holds(run)
    advance_until(run, "all holds are released", _list_unreleased_holds)
    check_service(run)
    close_sessions(run)
    advance_until(run, "nothing is left over", _list_cleanup_blockers)
    advance_until(
        run, "purges end", lambda run: list(run.directory_state.purger.purge_passes), "PURGE-1"
    )
    _check_no_copy_survives_purges(run)
    _check_metadata_store_matches_directory(run)
    _check_tiers_match_node_records(run)
    run.check_history()


def _list_unfinished_work(run: Run) -> list[str]:
    """List unfinished calls, commands, copy jobs and moves, and nodes that are not ready.

    A node is ready once it has registered and reported its inventory.
    """
    blockers = [f"call {number} {call.op}" for number, call in run.pending.items()]
    for process in run.world.clients():
        state = process.machine.state
        if state.numbers or state.releases or state.queue:
            blockers.append(
                f"{process.address} still has {len(state.numbers)} numbers and "
                f"{len(state.releases)} releases"
            )
        if state.holds and state.session.phase is not SessionPhase.OPEN:
            blockers.append(f"{process.address} has holds and no session")
    directory = run.directory_state
    for process in run.world.nodes():
        node = process.machine
        if node.state.fenced:
            raise make_violation(
                "LIVE-1", f"{node.boot} was fenced although no other node has its name"
            )
        record = directory.nodes.get(node.config.name)
        link = directory.membership.links.get(node.config.name)
        if record is None or record.boot != node.boot or link is None or not link.ready:
            blockers.append(f"{node.boot} is not ready")
        if node.state.jobs or node.state.ops:
            blockers.append(
                f"{node.boot} still works: {[*node.state.jobs.values(), *node.state.ops.values()]}"
            )
    moving = [group for group in directory.groups.values() if group.target.revision >= 0]
    return blockers + [f"group {group.id.hex()[:6]} is {group.state.name}" for group in moving]


def _list_unreleased_holds(run: Run) -> list[str]:
    directory = run.directory_state
    blockers = _list_unfinished_work(run)
    for process in run.world.clients():
        remaining = directory.held.get(_get_holder_id(run, process), ())
        blockers += [
            f"{process.address} released everything but still has {hold}" for hold in remaining
        ]
    return blockers


def _list_cleanup_blockers(run: Run) -> list[str]:
    directory = run.directory_state
    nodes = {
        process.machine.config.name: process.machine.inventory() for process in run.world.nodes()
    }
    blockers = [
        f"{finding.invariant} {finding.what}"
        for finding in audit_cluster(directory, nodes, run.world.config)
    ]
    blockers += [f"session {session} has not ended" for session in directory.sessions]
    blockers += [f"{waiter} waits" for waiter in directory.waits.waiters]
    blockers += [f"group {key.hex()[:6]} is queued for work" for key in directory.unsettled]
    blockers += [f"a copy's timer is due at {due}" for due in directory.timed]
    blockers += [
        f"{copy.id} is being freed"
        for copies in directory.copies.values()
        for copy in copies
        if copy.role is Role.FREEING
    ]
    for process in run.world.nodes():
        blockers += _compare_slot_usage(directory, process.machine)
    if run.world.shape.with_store:
        listed = set(directory.copies_at.get(STORE, ()))
        stored = set(run.world.remote.copies())
        blockers += [
            f"the store has the orphaned object {copy}" for copy in sorted(stored - listed)
        ]
        blockers += [f"the store lacks {copy}" for copy in sorted(listed - stored)]
    return blockers


def _compare_slot_usage(directory: DirectoryState, node: Any) -> list[str]:
    """Compare a quiescent node's slot usage with the directory's count (CAP-1)."""
    used = sum(slots.used for slots in node.state.slots.values())
    quarantined = sum(slots.quarantined for slots in node.state.slots.values())
    name = node.config.name
    link = directory.membership.links[name]
    reported = sum(fill.quarantined for fill in link.tiers)
    counted = directory.used.get(name, 0)
    if used != counted + quarantined or reported != quarantined:
        return [
            (
                f"CAP-1 {name} uses {used} ({quarantined} quarantined), the directory counts "
                f"{counted} and {reported}"
            )
        ]
    return []


def _get_holder_id(run: Run, process: Any) -> Owner:
    name = process.machine.config.session_name
    tenant = run.world.shape.tenant
    return f"{tenant}/{name}".lstrip("/") if name else SessionId(process.machine.state.session.id)


def check_clients_and_directory_agree_on_holds(run: Run) -> None:
    """Check that callers, clients and the directory agree on all holds (HOLD-1, HOLD-2)."""
    directory = run.directory_state
    for process in run.world.clients():
        machine = process.machine
        client = process.address
        owner = _get_holder_id(run, process)
        recorded = {hold.id: hold for hold in iter_holds(directory, owner)}
        live = {hold for hold in recorded if not recorded[hold].lost}
        client_holds = set(machine.state.holds)
        # When another client with the same session name exits, this client inherits its holds.
        for hold in [hold for hold in live - client_holds if hold.session in run.sibling_sessions]:
            inherited = recorded[hold]
            run.held[client][hold] = GrantedHold(
                hold, inherited.kind, inherited.group, inherited.request, inherited.copy
            )
            live.remove(hold)
        if live != client_holds - set(directory.lost.get(owner, ())):
            raise make_violation(
                "HOLD-1", f"{client} has {sorted(client_holds)}, the directory has {sorted(live)}"
            )
        # A restarted client must release the holds of its previous incarnation.
        for line in machine.state.session.found:
            if line.hold in client_holds:
                run.held[client].setdefault(
                    line.hold,
                    GrantedHold(line.hold, line.kind, line.group, line.request, line.copy),
                )
        granted = {held.hold for held in run.held[client].values()}
        if client_holds - granted:
            raise make_violation(
                "HOLD-1",
                f"{client} has holds that no caller received: {sorted(client_holds - granted)}",
            )


def check_pinned_copies_readable(run: Run) -> None:
    """Check that every pinned copy on a live node can be read.

    As for every read, the model compares the data with the sealed content.
    """
    directory = run.directory_state
    reads: dict[HoldId, tuple[str, GrantedHold]] = {}
    outcomes: dict[Any, Any] = {}

    def start_read(client: str, held: GrantedHold) -> None:
        assert held.route is not None
        reads[held.hold] = client, held
        submit(run, ReadRoute(held.route), client, partial(outcomes.__setitem__, held.hold))

    def poll_reads(run: Run) -> list[str]:
        for hold in [hold for hold in reads if hold in outcomes]:
            client, held = reads.pop(hold)
            outcome = outcomes.pop(hold)
            if isinstance(outcome, Done) or not _should_be_readable(run.directory_state, run, held):
                continue
            # These mean only that the client stopped trying the node, or did not start.
            if outcome.refusal.reason not in (
                "BreakerOpen",
                "Unreachable",
                "RateLimited",
                "Degraded",
            ):
                raise make_violation(
                    "HOLD-1", f"{held.copy} is pinned by {held.hold}, and can't be read: {outcome}"
                )
            start_read(client, held)
        return [f"{held.copy} is not read by {client}" for client, held in reads.values()]

    for client in CLIENTS:
        for held in list(run.held[client].values()):
            if _should_be_readable(directory, run, held):
                start_read(client, held)
    advance_until(run, "pinned copies are read", poll_reads)


def _should_be_readable(directory: DirectoryState, run: Run, held: GrantedHold) -> bool:
    """Return whether the holder of a pin may rely on the copy's data."""
    hold = {hold.id: hold for hold in iter_holds(directory)}.get(held.hold)
    if held.route is None or not held.route.address or hold is None or hold.lost:
        return False
    copy = next(copy for copy in directory.copies[hold.group] if copy.id == held.copy)
    is_present = copy.role is not Role.INCOMING and not is_absent(directory, copy)
    return is_present and copy.id not in run.world.damaged


def release_all_holds(run: Run) -> None:
    """Make the simulated engine exit, and release every granted hold.

    A release is retried after a temporary refusal.
    """
    run.simulate_engine_exit()

    def retry_releases(run: Run) -> list[str]:
        in_flight = {
            getattr(getattr(call.op, "body", None), "hold", None) for call in run.pending.values()
        }
        for client in CLIENTS:
            for held in [held for held in run.held[client].values() if held.hold not in in_flight]:
                submit(run, Do(held.make_release()), client)
        return [f"{client} still has {hold}" for client in CLIENTS for hold in run.held[client]]

    advance_until(run, "every hold is released", retry_releases)


def close_sessions(run: Run) -> None:
    """Close one client's session cleanly, and crash the other client so that its lease expires."""
    submit(run, CloseSessionOp())
    run.world.advance(run.scale_ms(500))
    for client in CLIENTS:
        run.world.crash_client(client)
        run.held[client].clear()
    run.pending.clear()


def _check_no_copy_survives_purges(run: Run) -> None:
    """PURGE-1: check that purges have also reached the nodes that they did not wait for."""
    world = run.world
    for tier in [world.remote, *[tier for each in world.nodes() for tier in each.tiers.values()]]:
        for each in tier.list_stored():
            if not each.is_freed and any(
                purge.covers(each.spec, each.copy) for purge in world.model.purges.values()
            ):
                raise make_violation("PURGE-1", f"{each.copy} has survived a purge")


def _check_metadata_store_matches_directory(run: Run) -> None:
    """Check that the metadata store matches the directory's state (DUR-1)."""
    if not run.world.shape.memory:
        check_loaded_records_match_committed(
            Directory.load(run.world.store.load()), run.directory_state
        )


def _check_tiers_match_node_records(run: Run) -> None:
    """Check that each tier stores exactly the copies that its node records, except damaged ones."""
    for process in run.world.nodes():
        for tier in process.tiers:
            recorded = {
                copy.id
                for copy in process.machine.state.copies.values()
                for place in copy.places
                if place.instance.tier is tier
            }
            stored = set(process.tiers[tier].copies())
            if not stored <= recorded or (recorded - stored) - set(run.world.damaged):
                raise make_violation(
                    "CAP-1",
                    f"{process.address} {tier.name} has {sorted(stored)}, but its records list "
                    f"{sorted(recorded)}",
                )
