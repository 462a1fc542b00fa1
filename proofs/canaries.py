"""Canaries: deliberately faulty transitions, whose contracts the prover must refute.

A proof that also passes for a wrong transition is vacuous. Each canary names the invariant that it
violates. Together they violate every invariant, and omit each precondition that a proof needs. A
canary is checked against its own invariant only, which confirms that the intended property detects
it.
"""

from __future__ import annotations

from typing import Final

from attrs import define, evolve

from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.table import ROWS, Body, Others, Row
from pinfold.core.directory.records.transitions import Known
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import NO_COPY, Role, State

BY_NAME: Final = {row.name: row for row in ROWS}


@define(frozen=True)
class Canary:
    """A faulty transition that violates the invariant `breaks` in `view` ("Any" or "Named")."""

    name: str
    row: Row
    breaks: str
    view: str


def sealed_without_hash(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Seal a write without recording its manifest hash."""
    after, copy = transitions.sealed(g, c, k)
    after.manifest = b""
    return after, copy


def ended_in_local(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make a group LOCAL after its write was aborted."""
    after, copy = transitions.write_ended(g, c, k)
    after.state = State.LOCAL
    return after, copy


def created_in_place(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Recreate a group without updating `created`, so that old copies count as current."""
    after, copy = transitions.create(g, c, k)
    after.created = g.created
    return after, copy


def created_without_version(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Create a group without incrementing its version."""
    after, copy = transitions.create(g, c, k)
    after.version = g.version
    return after, copy


def moved_without_target(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Start a move without recording its target."""
    after, copy = transitions.move(g, c, k)
    after.target = NO_COPY
    return after, copy


def committed_in_old_epoch(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Commit a move without starting a new epoch."""
    after, copy = transitions.take_over(g, c, k)
    after.epoch = g.epoch
    return after, copy


def aborted_away_from_home(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Abort a move out of a shared store into the state LOCAL instead of REMOTE."""
    after, copy = transitions.move_ended(g, c, k)
    if after.state is State.REMOTE:
        after.state = State.LOCAL
    return after, copy


def aborted_in_silence(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Abort a move into the state LOCAL although its source was lost, which hides the loss."""
    after, copy = transitions.move_ended(g, c, k)
    if k.authority == NO_COPY:
        after.state = State.LOCAL
    return after, copy


def lost_with_its_source(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Continue a move with a record that still names the lost source."""
    after, copy = transitions.authority_gone(g, c, k)
    after.source = g.source
    return after, copy


def lost_and_still_leaving(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Keep a deferred eviction pending after the group was lost."""
    after, copy = transitions.authority_gone(g, c, k)
    after.leaving = g.leaving
    return after, copy


def back_in_old_epoch(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Let a returning authoritative copy keep its old epoch."""
    after, copy = transitions.come_back(g, c, k)
    after.epoch = g.epoch
    return after, copy


def back_and_smaller(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Set a returning copy's size to zero slots."""
    after, copy = transitions.come_back(g, c, k)
    if copy is not None:
        copy.slots = 0
    return after, copy


def two_authorities(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make a new replica authoritative in addition to the current authoritative copy."""
    return transitions.noted(g), transitions.in_role(c, Role.AUTHORITATIVE)


def freed_while_absent(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Start freeing a retiring copy even if its node is unreachable."""
    return transitions.noted(g), transitions.in_role(c, Role.FREEING)


def never_over(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Stay in EVICTING after the last copy is gone."""
    return transitions.noted(g), None


def over_too_early(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Enter EVICTED although other copies remain."""
    return transitions.decided(g, k, State.EVICTED, reason=g.reason), None


def dropped_at_once(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Start freeing a dropped replica immediately, even if it is pinned."""
    return transitions.noted(g), transitions.in_role(c, Role.FREEING)


def goes_back(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Turn a returning RETIRING copy into a replica."""
    return transitions.noted(g), transitions.in_role(c, Role.REPLICA)


def deleted_with_a_trace(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Move a deleted record back to EVICTING, although it has no copies."""
    return transitions.decided(g, k, State.EVICTING, reason=k.reason), c


def frees_what_is_held(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Start freeing the copies of an evicted group even if they are pinned."""
    return None if o.absent and not held else transitions.in_role(o, Role.FREEING)


def drops_what_is_there(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Remove an evicted group's unpinned copies from the record without freeing their data."""
    return transitions.in_role(o, Role.RETIRING, k.now) if held else None


def promotes_all(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Promote every replica to authoritative instead of only one."""
    return (
        transitions.in_role(o, Role.AUTHORITATIVE)
        if o.role is Role.REPLICA and k.promote != NO_COPY
        else o
    )


def _without(name: str, check: str, breaks: str, view: str = "Any") -> Canary:
    row = BY_NAME[name]
    assert any(one.name == check for one in row.checks), (name, check)
    kept = tuple(one for one in row.checks if one.name != check)
    return Canary(f"without_{check}", evolve(row, checks=kept), breaks, view)


def _body(name: str, body: Body, breaks: str, view: str = "Any") -> Canary:
    return Canary(body.__name__, evolve(BY_NAME[name], body=body), breaks, view)


def _rest(name: str, rest: Others | None, breaks: str, view: str = "Any") -> Canary:
    word = "nobody_else_changes" if rest is None else rest.__name__
    return Canary(word, evolve(BY_NAME[name], others=rest), breaks, view)


CANARIES: Final[tuple[Canary, ...]] = (
    _body("WRITING/SEALED/INCOMING", sealed_without_hash, "COPY-1"),
    _body("WRITING/ENDED/INCOMING", ended_in_local, "TABLE"),
    _without("WRITING/DUE/RETIRING", "no_pins_on_it", "USE-1"),
    _body("LOCAL/MOVE/INCOMING", moved_without_target, "MOVE-1"),
    _without("LOCAL/PIN", "copy_is_readable", "USE-1"),
    _without("LOCAL/EVICT", "unreferenced", "HOLD-1", "Named"),
    _rest("LOCAL/EVICT", frees_what_is_held, "USE-1"),
    _without("LOCAL/ADOPT", "can_take_over", "COPY-3"),
    _without("LOCAL/DROP_REPLICA", "is_replica", "COPY-2", "Named"),
    _without("LOCAL/DROP_REPLICA", "not_last_readable", "HOLD-1", "Named"),
    _rest("LOCAL/GONE/AUTHORITATIVE", None, "COPY-2", "Named"),
    _without("LOCAL/DUE/RETIRING", "not_the_last", "MOVE-2"),
    _body("LOCAL/GONE/AUTHORITATIVE", lost_and_still_leaving, "HOLD-1"),
    _body("LOCAL/COPY_DONE/REPLICA", two_authorities, "COPY-2", "Named"),
    _body("REMOTE/ENDED/REPLICA", transitions.lapse, "MOVE-2"),
    _body("LOCAL/RETURN/AUTHORITATIVE", back_in_old_epoch, "OWN-1"),
    _body("LOCAL/RETURN/REPLICA", back_and_smaller, "CAP-1"),
    _without("LOCAL/CREATE", "nothing_readable", "HOLD-1", "Named"),
    _without("LOCAL/FOUND/AUTHORITATIVE", "is_newest", "BYTES-1"),
    _rest("REMOTE/ADOPT", None, "COPY-2", "Named"),
    _body("REMOTE/DUE/RETIRING", freed_while_absent, "MOVE-2"),
    _body("MIGRATING_OUT/DROP_REPLICA", dropped_at_once, "USE-1"),
    _rest("MIGRATING_OUT/EVICT", drops_what_is_there, "CAP-1"),
    _body("MIGRATING_OUT/COPY_DONE/INCOMING", committed_in_old_epoch, "OWN-1"),
    _rest("MIGRATING_OUT/COPY_DONE/INCOMING", None, "COPY-2", "Named"),
    _body("MIGRATING_OUT/ENDED/INCOMING", aborted_in_silence, "COPY-2", "Named"),
    _body("MIGRATING_OUT/GONE/AUTHORITATIVE", lost_with_its_source, "MOVE-1", "Named"),
    _body("MIGRATING_OUT/CREATE", created_in_place, "BYTES-1"),
    _rest("MIGRATING_OUT/CREATE", None, "BYTES-1"),
    _body("MIGRATING_IN/DROP_REPLICA", dropped_at_once, "USE-1"),
    _body("MIGRATING_IN/ENDED/INCOMING", aborted_away_from_home, "COPY-2"),
    _rest("MIGRATING_IN/GONE/AUTHORITATIVE", promotes_all, "COPY-2"),
    _body("EVICTING/GONE/FREEING", never_over, "LIVE-1"),
    _body("EVICTING/GONE/RETIRING", over_too_early, "MOVE-1"),
    _body("EVICTING/RETURN/RETIRING", goes_back, "COPY-3"),
    _body("EVICTED/CREATE", created_without_version, "EPOCH-1"),
    _body("EVICTED/DELETE", deleted_with_a_trace, "LIVE-1"),
)
