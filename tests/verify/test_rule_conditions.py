"""A faulty transition cannot evade a rule by setting the field that the rule's condition reads."""

import inspect

import pytest

from pinfold.core.directory.records import transitions
from pinfold.verify.course.lease_lock import Lock
from pinfold.verify.course.lessons import (
    EXPIRING,
    HELD_COPIES,
    LOCK,
    MOVED_TWICE,
    OWN,
    READER,
    REPLICATED,
    model_check_lesson_world,
)

RETIRE = "retire_authoritative_copy"
GRACE = "RETIRING, facts.grace_due"
RETIRED = f"with_role(other, {GRACE})"
KEPT = "with_new_version(group)"
BUGS = [
    (RETIRE, RETIRED, f"({RETIRED} if held else with_role(other, FREEING))", READER, "is FREEING"),
    (RETIRE, GRACE, "REPLICA", READER, "owner is REPLICA"),
    (RETIRE, RETIRED, f"({RETIRED} if held else None)", READER, "forgets its source"),
    (RETIRE, "other.role is AUTHORITATIVE", "is_readable(other)", MOVED_TWICE, "unrelated"),
    (
        RETIRE,
        RETIRED,
        "evolve(other, role=RETIRING, absent=True, due=facts.now + 3_600_000)",
        READER,
        "absent from a live node",
    ),
    ("retire_replica", GRACE, "RETIRING, facts.now + 1", REPLICATED, "gets no grace"),
    ("finish_replica", KEPT, f"evolve({KEPT}, created=copy.id.revision)", HELD_COPIES, "created"),
    ("abort_move", "FREEING", GRACE, "failed_move", "unfinished"),
]


@pytest.mark.parametrize(("name", "right", "wrong", "world", "violation"), BUGS)
def test_bug_does_not_switch_off_its_check(monkeypatch, name, right, wrong, world, violation):
    monkeypatch.setitem(OWN, "failed_move", OWN[EXPIRING].replace("lapse", "fail"))
    function = getattr(transitions, name)
    source = inspect.getsource(function)
    assert right in source
    names = dict(vars(transitions))
    exec(source.replace(right, wrong), names)  # noqa: S102  # the core's own source
    monkeypatch.setattr(function, "__code__", names[name].__code__)
    assert violation in model_check_lesson_world(world).what


def test_lock_that_allows_one_write_is_rejected(monkeypatch):
    def can_write(self, client):
        return client in self.tokens and not self.written

    monkeypatch.setattr(Lock.can_write, "__code__", can_write.__code__)
    assert model_check_lesson_world(LOCK).invariant == "current_holder_can_write"
