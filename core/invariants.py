"""The registry of invariants by ID, with their statements and checks (`specs/invariants.md`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from attrs import define

from pinfold.core.directory import invariants as directory
from pinfold.core.directory.invariants import check_all as check_all
from pinfold.core.node.invariants import NODE_INVARIANTS


@define(frozen=True)
class Invariant:
    """One invariant: its statement and how it is checked.

    `checks` are the functions that assert it on a state machine's state. Properties of histories
    and whole runs have none. `where` describes when, or by which tool, the invariant is checked.
    """

    statement: str
    checks: tuple[Callable[..., None], ...]
    where: str


def _build_invariants() -> dict[str, Invariant]:
    return {
        "OWN-1": Invariant(
            "at most one accepted owner per (group, epoch)",
            (directory.check_single_owner, directory.check_state_never_regresses),
            "every step; two states",
        ),
        "EPOCH-1": Invariant(
            "epoch, version, revision, term and incarnation never decrease",
            (directory.check_epoch_and_version_in_range, directory.check_state_never_regresses),
            "every step; two states",
        ),
        "FENCE-1": Invariant(
            "stale orders and stale reports have no effect",
            NODE_INVARIANTS.get("FENCE-1", ()),
            "node state machine; tests",
        ),
        "INV-1": Invariant(
            "no inventory changes a copy ordered after it was taken, except by presence",
            NODE_INVARIANTS.get("INV-1", ()),
            "node state machine; transcripts; Hypothesis cluster model",
        ),
        "COPY-1": Invariant(
            "readable only after verification",
            (directory.check_readable_copy_has_manifest, *NODE_INVARIANTS.get("COPY-1", ())),
            "every step",
        ),
        "COPY-2": Invariant(
            "exactly one authoritative copy, verified at its node",
            (directory.check_one_authoritative_copy, *NODE_INVARIANTS.get("COPY-2", ())),
            "every step; quiescence",
        ),
        "COPY-3": Invariant(
            "a copy ID is never reused",
            (directory.check_unique_copy_ids, directory.check_state_never_regresses),
            "every step; two states",
        ),
        "BYTES-1": Invariant(
            "bytes returned are the bytes sealed",
            NODE_INVARIANTS.get("BYTES-1", ()),
            "every read in tests and the demo workload",
        ),
        "USE-1": Invariant(
            "bytes under a guard are not freed, reused or overwritten",
            (directory.check_pinned_not_freed, *NODE_INVARIANTS.get("USE-1", ())),
            "every step",
        ),
        "HOLD-1": Invariant(
            "counts equal live hold records; each ends exactly once",
            (directory.check_deferred_eviction_has_live_group, directory.check_hold_counts),
            "every step; whole state",
        ),
        "HOLD-2": Invariant(
            "every hold has a live session, its own or one of its name",
            (directory.check_hold_counts,),
            "whole state",
        ),
        "ONCE-1": Invariant(
            "a repeated command gets the same response and has no second effect",
            (directory.check_stored_responses_match_window,),
            "whole state; tests",
        ),
        "REFUSE-1": Invariant(
            "a refused command leaves everything as it was",
            (),
            "product of states and events; tests",
        ),
        "MOVE-1": Invariant(
            "a move is all or nothing",
            (directory.check_move_source_and_target_roles, directory.check_state_never_regresses),
            "every step; two states",
        ),
        "MOVE-2": Invariant(
            "source bytes are freed only after commit, durable FREEING, and release of holds and "
            "guards",
            (directory.check_pinned_not_freed, directory.check_state_never_regresses),
            "every step; two states; Hypothesis cluster model",
        ),
        "DUR-1": Invariant(
            "no output is sent before the state that it depends on is durable",
            (
                directory.check_indexes,
                directory.check_lease_tracking,
                directory.check_state_never_regresses,
            ),
            "whole state; two states; store crash points",
        ),
        "CAP-1": Invariant(
            "space is accounted for",
            (directory.check_space_accounting, *NODE_INVARIANTS.get("CAP-1", ())),
            "whole state; every node step",
        ),
        "CHAIN-1": Invariant(
            "spilling and eviction leave no group behind a gap in a shared store; gaps are counted",
            (directory.check_unreachable_groups,),
            "whole state; tests",
        ),
        "REPL-1": Invariant(
            "promised copies are kept, and missing ones are counted and repaired",
            (directory.check_promised_copies, directory.check_state_never_regresses),
            "whole state; two states; quiescence",
        ),
        "REPL-2": Invariant(
            "a group is lost only when no copy can return",
            (directory.check_state_never_regresses,),
            "two states",
        ),
        "PURGE-1": Invariant(
            "a purge ends without a drained dead node, and applies to it if it returns",
            (),
            "simulator",
        ),
        "LEASE-1": Invariant(
            "a lease does not end while its renewal waits to be read", (), "simulator"
        ),
        "LENT-1": Invariant(
            "a buffer that was lent to a call is not read or written after the call has ended",
            (),
            "simulator",
        ),
        "ROUTE-1": Invariant(
            "a stale route costs bounded attempts and never wrong bytes",
            (),
            "client tests; demo workload",
        ),
        "ANSWER-1": Invariant(
            "every accepted request and waiter gets exactly one response in bounded time",
            (),
            "Hypothesis client and cluster models",
        ),
        "LIVE-1": Invariant(
            "once faults stop, every state reaches quiescence",
            (),
            "Hypothesis cluster model; demo workload",
        ),
        "DET-1": Invariant(
            "same events, times and seed: same states, effects and order",
            (),
            "digest tests under two hash seeds",
        ),
        "LIN-1": Invariant(
            "changes are linearizable per group", (), "revision-stamped responses; client tests"
        ),
    }


INVARIANTS: Final[dict[str, Invariant]] = _build_invariants()
"""All invariants, by ID."""
