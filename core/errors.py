"""Exceptions and refusals.

    PinfoldError
    |-- RefusalError         a call was refused; carries a `Refusal`
    |-- PeerError            a peer sent an invalid message
    |-- WorldError           disk full, device lost, store damaged, peer unreachable
    `-- InvariantViolation   a bug in pinfold; carries the group's history

State machines return a `Refusal` as a value and never raise it. `REFUSALS` lists every reason with
its retry rule and command-line exit code.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final, Literal

from attrs import define, field


class Retry(IntEnum):
    """When a refused request can be retried.

    Never, with the same sequence number, or later as a new request.
    """

    NEVER = 0
    SAME_ID = 1
    AFTER = 2


@define(frozen=True)
class ReasonInfo:
    """The contract of a refusal reason.

    It states whether the call certainly had no effect (`definite`), and gives the retry rule, exit
    code and description.
    """

    definite: bool
    retry: Retry
    exit_code: int
    meaning: str


if TYPE_CHECKING:
    # The keys of `REFUSALS`, so that type checkers catch a misspelled reason.
    RefusalReason = Literal[
        "Early",
        "WindowFull",
        "Overloaded",
        "SessionEnded",
        "SequenceConflict",
        "TooLarge",
        "BadRequest",
        "Forbidden",
        "AlreadyDone",
        "UnknownHold",
        "HoldLost",
        "Leaving",
        "Pinned",
        "Referenced",
        "LastReadable",
        "TooManyHolds",
        "TooManyRecords",
        "UnknownGroup",
        "NotSealed",
        "Unreadable",
        "StaleCopy",
        "StaleEpoch",
        "StaleReport",
        "StaleMove",
        "MoveInProgress",
        "MoveTooSoon",
        "AlreadyThere",
        "AlreadyEvicting",
        "Recompute",
        "LayoutMismatch",
        "ManifestMismatch",
        "SplitRun",
        "NoSpace",
        "UnknownNode",
        "NodeNotReady",
        "Fenced",
        "StoreRegressed",
        "NotStored",
        "Incomplete",
        "NotVerified",
        "Freeing",
        "UnknownGuard",
        "TierFailed",
        "Corrupt",
        "DeadlineReached",
        "Unreachable",
        "BreakerOpen",
        "RateLimited",
        "AttemptsUsed",
        "Degraded",
        "Cancelled",
    ]
else:
    RefusalReason = str  # a newer peer may send other reasons

_NEVER = Retry.NEVER
_SAME_ID = Retry.SAME_ID
_AFTER = Retry.AFTER

REFUSALS: Final[dict[str, ReasonInfo]] = {
    # Request admission and validation. After a refusal that is listed in `DOOR`, the client can
    # send the same sequence number again.
    "Early": ReasonInfo(
        True, _SAME_ID, 1, "an earlier sequence number of this session has not been applied yet"
    ),
    "WindowFull": ReasonInfo(True, _SAME_ID, 1, "the session has too many unacknowledged commands"),
    "Overloaded": ReasonInfo(True, _SAME_ID, 1, "a configured load limit was reached; retry later"),
    "SessionEnded": ReasonInfo(
        False, _NEVER, 5, "the session is closed or has expired; its holds were released"
    ),
    "SequenceConflict": ReasonInfo(
        True, _NEVER, 5, "this sequence number was already used for another command"
    ),
    "TooLarge": ReasonInfo(True, _NEVER, 2, "the request exceeds a size limit"),
    "BadRequest": ReasonInfo(True, _NEVER, 2, "the request is invalid"),
    "Forbidden": ReasonInfo(True, _NEVER, 1, "the caller's access key does not permit this"),
    # Pins and refs
    "AlreadyDone": ReasonInfo(True, _NEVER, 1, "this hold was already released"),
    "UnknownHold": ReasonInfo(True, _NEVER, 6, "no such hold"),
    "HoldLost": ReasonInfo(True, _NEVER, 1, "the hold ended because the data was lost"),
    "Leaving": ReasonInfo(True, _AFTER, 1, "an eviction is pending, so new holds are refused"),
    "Pinned": ReasonInfo(True, _AFTER, 1, "a copy is pinned"),
    "Referenced": ReasonInfo(True, _AFTER, 1, "the group is referenced"),
    "LastReadable": ReasonInfo(
        True, _NEVER, 1, "this is the last readable copy of a referenced group"
    ),
    "TooManyHolds": ReasonInfo(True, _AFTER, 1, "the session has reached its limit of holds"),
    "TooManyRecords": ReasonInfo(
        True, _AFTER, 1, "the directory has reached its limit of groups or purges"
    ),
    # Groups and copies
    "UnknownGroup": ReasonInfo(True, _NEVER, 6, "no such group"),
    "NotSealed": ReasonInfo(True, _AFTER, 1, "the group is still being written"),
    "Unreadable": ReasonInfo(True, _AFTER, 6, "no copy of the group can be read now"),
    "StaleCopy": ReasonInfo(
        True, _AFTER, 5, "that copy is no longer valid; look the group up again"
    ),
    "StaleEpoch": ReasonInfo(True, _NEVER, 5, "the group has changed since the expected epoch"),
    "StaleReport": ReasonInfo(True, _NEVER, 5, "the report refers to an outdated copy or decision"),
    "StaleMove": ReasonInfo(True, _NEVER, 5, "that migration has already ended"),
    "MoveInProgress": ReasonInfo(True, _AFTER, 1, "the group is migrating"),
    "MoveTooSoon": ReasonInfo(
        True, _AFTER, 1, "too little time has passed since the group's last migration"
    ),
    "AlreadyThere": ReasonInfo(True, _NEVER, 6, "the target already has a copy"),
    "AlreadyEvicting": ReasonInfo(True, _NEVER, 6, "the group is being evicted"),
    "Recompute": ReasonInfo(
        True, _NEVER, 1, "the group is migrating and the caller prefers to recompute"
    ),
    "LayoutMismatch": ReasonInfo(
        True, _NEVER, 2, "the group exists with a different key, block sizes or checksum algorithm"
    ),
    "ManifestMismatch": ReasonInfo(True, _NEVER, 1, "the data does not match the manifest"),
    "SplitRun": ReasonInfo(
        True, _NEVER, 1, "the chunks cannot form one run; the client stores shorter ones"
    ),
    # Capacity, node availability and the metadata store
    "NoSpace": ReasonInfo(True, _AFTER, 1, "no free capacity; eviction has started"),
    "UnknownNode": ReasonInfo(True, _NEVER, 6, "no such node or store is registered"),
    "NodeNotReady": ReasonInfo(
        True, _AFTER, 1, "the node is unreachable, is draining or has not sent its inventory yet"
    ),
    "Fenced": ReasonInfo(
        True, _NEVER, 5, "a later registration, term or sequence number has superseded the sender"
    ),
    "StoreRegressed": ReasonInfo(
        True, _NEVER, 5, "the metadata store is out of date: a node has a newer copy"
    ),
    "NotStored": ReasonInfo(
        True, _AFTER, 1, "the metadata store is not writable; nothing was changed"
    ),
    # Refusals by a node
    "Incomplete": ReasonInfo(True, _NEVER, 1, "not all blocks have been written"),
    "NotVerified": ReasonInfo(True, _AFTER, 1, "the copy is not verified yet"),
    "Freeing": ReasonInfo(True, _AFTER, 5, "the copy is being freed, so new guards are refused"),
    "UnknownGuard": ReasonInfo(True, _NEVER, 6, "no such guard"),
    "TierFailed": ReasonInfo(False, _AFTER, 1, "the tier failed"),
    "Corrupt": ReasonInfo(True, _NEVER, 1, "the data does not match its checksums"),
    # Failures generated by the client
    "DeadlineReached": ReasonInfo(
        False, _NEVER, 3, "the call timed out; the outcome may be unknown"
    ),
    "Unreachable": ReasonInfo(True, _AFTER, 4, "the peer did not respond; the call had no effect"),
    "BreakerOpen": ReasonInfo(
        True, _AFTER, 4, "the circuit breaker is open after repeated failures of the peer"
    ),
    "RateLimited": ReasonInfo(
        True, _AFTER, 1, "a rate limit of the client or of the tenant was reached"
    ),
    "AttemptsUsed": ReasonInfo(True, _AFTER, 1, "the retry limit was reached"),
    "Degraded": ReasonInfo(True, _NEVER, 1, "refused by the configured degradation mode"),
    "Cancelled": ReasonInfo(True, _NEVER, 1, "the caller cancelled the call; it had no effect"),
}

DOOR: Final = frozenset({"Early", "WindowFull", "Overloaded"})
"""The reasons for refusing a command before it is admitted. The client resends such a command under
the same sequence number, so a command that was applied must never get one of these.
"""

FOREIGN: Final = ReasonInfo(False, _NEVER, 1, "a reason that this version does not know")


@define(frozen=True)
class SplitPart:
    """Consecutive chunks of a refused run. Cached ones are put singly, and the others as a run."""

    chunks: int
    is_cached: bool = False


@define(frozen=True)
class Split:
    """How to divide a refused run: into `parts`, or else into runs of at most `longest` chunks."""

    longest: int = 0
    parts: tuple[SplitPart, ...] = ()


@define
class Refusal:
    """Why a call failed.

    `check` is the failed check, `row` the transition, and `holder` the blocking hold, guard or
    move. The first two name internals, and are left out of the text.
    """

    reason: RefusalReason
    detail: str = ""
    row: str = ""
    check: str = ""
    holder: str = ""
    retry_after_ms: int = 0
    # This is `added_field(None)`, whose module imports this one.
    split: Split | None = field(default=None, metadata={"added": True}, repr=False)
    """For `SplitRun`, the shorter runs to store instead."""

    @property
    def info(self) -> ReasonInfo:
        """The properties of this refusal's reason, such as its retry rule and exit code.

        A reason that this version does not know is treated as having an unknown outcome.
        """
        return REFUSALS.get(self.reason, FOREIGN)

    def __str__(self) -> str:
        parts = [self.reason, self.detail or self.info.meaning]
        if self.holder:
            parts.append(f"holder {self.holder}")
        return "; ".join(parts)


def _unpickle_exception(kind: type[BaseException], args: tuple[object, ...]) -> BaseException:
    """Unpickle an exception without calling its constructor, whose parameters may not be `args`."""
    error = kind.__new__(kind)
    error.args = args
    return error


class PinfoldError(Exception):
    """Base class of pinfold's exceptions."""

    exit_code = 1

    def __reduce__(self) -> tuple[object, ...]:
        return _unpickle_exception, (type(self), self.args), vars(self)


class RefusalError(PinfoldError):
    """A call was refused.

    `refusal.reason` is the cause, and `refusal.info.retry` indicates whether to retry.
    """

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(str(refusal))
        self.refusal = refusal
        self.exit_code = refusal.info.exit_code


class PeerError(PinfoldError):
    """A peer sent an invalid message. The message is dropped and the peer is logged."""


class WorldError(PinfoldError):
    """A disk, device, store or network failed.

    `definite` is true if the operation certainly had no effect.
    """

    def __init__(self, message: str, *, definite: bool = True) -> None:
        super().__init__(message)
        self.definite = definite


class InvariantViolation(AssertionError):
    """An invariant (`core/invariants.py`) was violated.

    This is a bug in pinfold: do not catch or retry it. `story` lists the events that led to it.
    """

    def __init__(self, invariant: str, what: str, story: tuple[str, ...] = ()) -> None:
        tail = "".join(f"\n    {line}" for line in story)
        super().__init__(f"{invariant}: {what}{tail}")
        self.invariant = invariant
        self.story = story

    def __reduce__(self) -> tuple[object, ...]:
        return _unpickle_exception, (type(self), self.args), vars(self)


def exit_code(refusal: Refusal, definite: bool) -> int:
    """Return the command-line exit code for a refusal. `definite` means that the call had no
    effect.

    `DeadlineReached` gives 4 if `definite` is true, and otherwise 3 (unknown outcome). Other
    reasons give their code from `REFUSALS`. If `definite` is false, any code other than 4 and 5
    becomes 3.
    """
    if refusal.reason == "DeadlineReached":
        return 4 if definite else 3
    return refusal.info.exit_code if definite or refusal.info.exit_code in (4, 5) else 3
