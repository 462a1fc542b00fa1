"""The rules that a node's fetches and spills keep their limits and deadlines, and progress."""

from __future__ import annotations

from collections.abc import Iterator

from pinfold.core import events, orders, requests
from pinfold.core.ids import NO_COPY, Reason
from pinfold.core.node.state import CopyJob, NodeState
from pinfold.verify.promises.node_step import NodeStep, list_blocks, on_active_node
from pinfold.verify.promises.rules import require

TRANSIENT = ("Overloaded", "NotVerified", "TierFailed")


def _list_fetches(state: NodeState) -> list[CopyJob]:
    """Return the transfers from other nodes."""
    return [job for job in state.jobs.values() if job.source_address]


def _count_bytes_in_flight(state: NodeState, source: str) -> int:
    return sum(job.requested_bytes for job in state.jobs.values() if job.source_address == source)


@on_active_node(orders.Fetch, orders.Spill)
def check_transfer_gets_ordered_deadline(step: NodeStep) -> None:
    """TIME-1: a new transfer has the deadline of its order, or else the configured one."""
    order = step.order
    job = step.after.jobs.get(order.copy)
    if job and order.copy not in step.before.copies:
        due = step.now + (order.deadline_ms or step.config.job_ms)
        require(job.deadline == due, "TIME-1", "{} gets another deadline", order)


@on_active_node()
def check_transfer_ends_at_deadline(step: NodeStep) -> None:
    """TIME-1: a transfer times out with the first tick after its deadline, and not before."""
    state = step.after
    for key, job in step.before.jobs.items():
        if job.deadline > step.now:
            failure = (
                state.copies[key].failed if key in state.copies else state.failed_spills.get(key)
            )
            require(failure is not Reason.DEADLINE, "TIME-1", "{} ends early", job)
        elif step.is_tick:
            require(key not in state.jobs, "TIME-1", "{} is overdue", job)


@on_active_node(events.Tick)
def check_fetch_is_retried_when_due(step: NodeStep) -> None:
    """TIME-1: a tick repeats a request for blocks exactly if its time has come."""
    for old in step.before.jobs.values():
        new = step.after.jobs.get(old.copy)
        if old.requested_mask and step.now < min(old.retry_at, old.deadline):
            require(new == old, "TIME-1", "a fetch is retried early")
        elif old.retry_at and new:
            require(new.retry_at > step.now, "TIME-1", "a fetch is not retried")


@on_active_node()
def check_transfers_keep_their_limit(step: NodeStep) -> None:
    """LIMIT-1: transfers with stores, and those with peers, wait exactly beyond `jobs_max`."""
    state = step.after
    limit = step.config.jobs_max
    for_stores, for_peers = state.queued_jobs
    with_peers = sum(bool(job.token) for job in state.jobs.values())  # only these send requests
    for running, queue in (len(state.jobs) - with_peers, for_stores), (with_peers, for_peers):
        require(running <= limit, "LIMIT-1", "{} transfers run", running)
        require(running == limit or not queue, "LIMIT-1", "transfers wait while {} run", running)


@on_active_node()
def check_fetch_requests_missing_blocks(step: NodeStep) -> None:
    """LIMIT-1: a fetch waits only for blocks that it lacks, and counts their bytes as in flight."""
    for job in _list_fetches(step.after):
        copy = step.after.copies[job.copy]
        received = copy.stored_mask | job.storing_mask
        require(not job.requested_mask & received, "LIMIT-1", "{} requests a block twice", job)
        size = sum(copy.spec.sizes[block] for block in list_blocks(job.requested_mask))
        require(job.requested_bytes == size, "LIMIT-1", "{} miscounts its requests", job)


@on_active_node()
def check_fetch_request_keeps_limits(step: NodeStep) -> None:
    """LIMIT-1: a request to a peer has low priority, and keeps the limits on size and attempts."""
    state = step.after
    config = step.config
    for read in step.list_sent(requests.Read):
        require(
            read.patient and read.client == config.address,
            "LIMIT-1",
            "{} poses as a client's",
            read,
        )
        require(
            0 < len(read.blocks) <= config.fetch_chunk, "LIMIT-1", "{} has a wrong length", read
        )
        job = state.jobs.get(state.fetch_tokens.get(read.token, NO_COPY))
        if job is None:
            continue
        require(0 < job.tries <= config.fetch_tries_max, "LIMIT-1", "{} tries too often", job)
        sizes = state.copies[job.copy].spec.sizes
        size = sum(sizes[block] for block in read.blocks)
        require(
            size <= config.fetch_bytes or len(read.blocks) == 1, "LIMIT-1", "{} is too large", read
        )
        # One request is always allowed, so that a low limit does not stop the fetch.
        limit = max(config.fetches_bytes_max, sum(sizes[: config.fetch_chunk]))
        in_flight = _count_bytes_in_flight(state, job.source_address)
        require(in_flight <= limit, "LIMIT-1", "{} bytes are in flight", in_flight)


@on_active_node()
def check_fetch_awaits_its_request(step: NodeStep) -> None:
    """LIVE-1: a fetch asks for its source's blocks, and waits for them until `fetch_timeout`."""
    state = step.after
    for read in step.list_sent(requests.Read):
        if job := state.jobs.get(state.fetch_tokens.get(read.token, NO_COPY)):
            is_awaited = set(read.blocks) <= set(list_blocks(job.requested_mask))
            require(is_awaited and read.copy == job.source_copy, "LIVE-1", "{} sends {}", job, read)
            due = step.now + step.config.fetch_timeout_ms
            require(job.retry_at == due, "LIVE-1", "{} has the wrong timeout", job)


@on_active_node()
def check_fetch_never_idles(step: NodeStep) -> None:
    """LIVE-1: a fetch has a timer, unless it waits only for its own I/O."""
    for job in _list_fetches(step.after):
        if not job.retry_at:
            has_io = any(op.copy == job.copy for op in step.after.ops.values())
            require(has_io and not job.requested_mask, "LIVE-1", "{} idles", job)


@on_active_node(requests.NodeRefused)
def check_refused_fetch_retries_or_fails(step: NodeStep) -> None:
    """LIVE-1: a fetch is retried later after a transient refusal, and fails after any other."""
    old = step.find_fetch()
    if old and old.retry_at and step.event.copy == old.source_copy:
        new = step.after.jobs.get(old.copy)
        if step.event.refusal.reason in TRANSIENT:
            require(new and new.retry_at >= step.now, "LIVE-1", "{} ends a fetch", step.event)
        else:
            require(new is None, "LIVE-1", "a fetch continues after {}", step.event)


@on_active_node(events.PeerUnreachable)
def check_lost_peer_delays_no_fetch(step: NodeStep) -> None:
    """TIME-1: a broken connection puts off no retry, and affects no fetch from another peer."""
    for old in step.before.jobs.values():
        retry_at = step.after.jobs[old.copy].retry_at
        if old.source_address == step.event.peer:
            require(retry_at <= old.retry_at, "TIME-1", "{} waits longer", old)
        else:
            require(retry_at == old.retry_at, "TIME-1", "{} has another source", old)


@on_active_node(requests.Blocks)
def check_progress_resets_attempts(step: NodeStep) -> None:
    """LIVE-1: only the requests since a fetch's last new block count toward its failure."""
    old = step.find_fetch()
    if old and step.ready.transfer and (job := step.after.jobs.get(old.copy)):
        asks_again = any(read.token == job.token for read in step.list_sent(requests.Read))
        require(job.tries == int(asks_again), "LIVE-1", "{} counts its old tries", job)


@on_active_node()
def check_idle_source_gets_next_fetch(step: NodeStep) -> None:
    """LIVE-1: when a fetch gets its blocks or fails, no other keeps waiting for an idle source."""
    state = step.after
    for job in _list_fetches(state):
        if job.retry_at and not _count_bytes_in_flight(state, job.source_address):
            is_its_turn = job.source_address in _iter_relieved_sources(step)
            require(not is_its_turn, "LIVE-1", "{} waits, although its source is idle", job)


def _iter_relieved_sources(step: NodeStep) -> Iterator[str]:
    if type(step.event) is requests.Blocks and step.ready.transfer and (fetch := step.find_fetch()):
        yield fetch.source_address
    for job in step.before.jobs.values():
        copy = step.after.copies.get(job.copy)
        if copy and copy.failed:
            yield job.source_address
