"""The steps of `test_added_field.py` that run on a source tree whose `Group` has a `depth`."""

import sys

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.metadata.records import RecordCodec
from pinfold.core.directory.records.table import TRANSITIONS
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, Group, GroupRecord
from pinfold.core.evolve import evolve
from pinfold.verify.checker.keys import make_durable_state_key
from proofs import view
from tests.core.directory.records.test_transitions import trigger_transition
from tests.support.directory_harness import group_id_of
from tests.support.growing_records import GrowingHarness
from tests.transport.test_formats import test_released_schema_is_only_extended

A = group_id_of("A")


class DepthHarness(GrowingHarness):
    def list_added_values(self, kind):
        return {"depth": 7} if kind is Group else {}


def check_transitions():
    for transition in TRANSITIONS:
        assert Group in trigger_transition(transition, DepthHarness).rewritten


def check_tools(state):
    """Check that the wire format, the proofs and the model checker need no edit."""
    test_released_schema_is_only_extended("class")
    blank = view.BaseView(*[0] * len(view.BaseView.__match_args__))
    assert view.build_group(TRANSITIONS[0], blank).depth == 0
    other = state.copy()
    other.groups[A] = evolve(state.groups[A], depth=8)
    assert make_durable_state_key(other) != make_durable_state_key(state)


def check_versions(group):
    codec = RecordCodec(RECORD_TYPES, versions=FORMAT)
    for depth in 0, 7:
        value = codec.encode_value(b"", "groups", GroupRecord(evolve(group, depth=depth), ()))
        assert value[4:6] == b"\x92\x08"


def write(store):
    check_transitions()
    world = DepthHarness()
    world.fill_every_table()
    check_tools(world.state)
    check_versions(world.get_group("A"))
    store.fence(1)
    store.commit(list(world.store.scan()))


def read(store):
    record = store.load()["groups"][A]
    print(record.group.depth, record.group.unknown_fields, record.copies[-1].node)


if __name__ == "__main__":
    with LmdbStore(sys.argv[2], RECORD_TYPES, versions=FORMAT) as opened:
        {"write": write, "read": read}[sys.argv[1]](opened)
