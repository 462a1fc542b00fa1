"""When the directory asks a client to copy the head of a run."""

import pytest

from pinfold.core.directory.policy import heads
from pinfold.core.directory.state import SELF_KEY, Group, Restored
from pinfold.core.ids import LOCAL, MANIFEST_BYTES
from pinfold.core.runs import make_run_spec
from tests.support.bare_directory import NOW, make_context
from tests.support.directory_harness import group_id_of, make_spec

CHUNKS = tuple(map(group_id_of, "abcd"))
SPEC = make_run_spec(make_spec("a", block_ids=()), CHUNKS, bytes(MANIFEST_BYTES * len(CHUNKS)))
LIMIT_MS = 1_000
RESTORE = Restored(5)


@pytest.mark.parametrize(
    ("fields", "since_restore_ms", "expects_late_nodes", "is_copied"),
    [
        ({"created": 6}, 0, True, True),
        ({"created": 6, "leaving": True}, 0, True, False),
        ({"created": 5}, LIMIT_MS - 1, True, False),
        ({"created": 5}, LIMIT_MS, True, True),
        ({"created": 5}, 0, False, True),
    ],
)
def test_head_is_not_copied_if_its_run_is_leaving_or_a_late_node_may_replace_it(
    fields, since_restore_ms, expects_late_nodes, is_copied
):
    ctx = make_context(absent_limit_ms=LIMIT_MS, expects_late_nodes=expects_late_nodes)
    ctx.state.restored[SELF_KEY] = RESTORE
    ctx.state.started_at = NOW - since_restore_ms
    run = Group(SPEC.group, SPEC, LOCAL, **fields)
    head = heads.track_partial_hit(ctx, run, CHUNKS[1], branches=True)
    assert (head and head.spec.members) == (CHUNKS[:2] if is_copied else None)
