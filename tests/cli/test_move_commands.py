"""What `move`, `replicate` and `evict` report for each outcome, in virtual time."""

from types import SimpleNamespace

import pytest

from pinfold.core import answers
from pinfold.core.commands import Await, Describe, Evict, Move, Purge, Replicate
from pinfold.core.ids import CopyId, Reason, Role
from pinfold.core.reports import Leftover
from tests.support.scripted_directory import (
    make_awaited,
    scripted_directory_fixture,  # noqa: F401
)

GROUP = bytes(16)
COPY = CopyId(0, 2, 0)
VERSIONS = Leftover("cold", "it keeps old versions", is_confirmed=True)
UNSEEN = Leftover("warm", "it may keep old versions", is_confirmed=False)


@pytest.fixture(autouse=True)
def accept_commands(directory):
    directory.script |= {
        Move: [answers.MoveAccepted(GROUP, COPY, 1, False, 1)],
        Replicate: [answers.ReplicaAccepted(GROUP, COPY, 1)],
        Evict: [answers.EvictAccepted(GROUP, False, 1, 1)],
        Purge: [answers.PurgeAccepted("p", 1)],
    }


@pytest.mark.parametrize(
    ("command", "awaited", "role", "outcome", "code", "error"),
    [
        ("move", "settled", Role.AUTHORITATIVE, "done", 0, ""),
        ("move", "timeout", Role.INCOMING, "moving", 3, "the migration continues"),
        ("move", "gone", None, "the group is gone", 1, "the move to n2 was aborted"),
        ("replicate", "", Role.REPLICA, "done", 0, ""),
        ("replicate", "", Role.INCOMING, "copying", 3, "the replication continues"),
        ("replicate", "", None, "failed", 1, "replication to n2 was aborted"),
    ],
)
def test_copy_succeeds_only_once_it_is_done(
    directory, command, awaited, role, outcome, code, error
):
    copies = [] if role is None else [SimpleNamespace(copy=COPY, role=role)]
    directory.script[Describe] = [SimpleNamespace(copies=copies, reason=Reason.NONE)]
    directory.script[Await] = [make_awaited(awaited)]
    result = directory.run(command, GROUP.hex(), "n2", "--json", code=code)
    assert result.data["outcome"] == outcome
    assert error in result.err


@pytest.mark.parametrize(
    ("awaited", "silent_cells", "code", "error"),
    [
        ("gone", [], 0, ""),
        ("timeout", [], 3, "the eviction continues"),
        ("gone", ["b"], 3, "cell b is not responding"),
    ],
)
def test_eviction_succeeds_only_if_the_group_is_gone_everywhere(
    directory, awaited, silent_cells, code, error
):
    directory.script[Await] = [make_awaited(awaited)]
    directory.unresponsive_cells = silent_cells
    result = directory.run("evict", GROUP.hex(), "--json", code=code)
    assert result.data.get("skipped_cells") == (silent_cells or None)
    assert error in result.err


@pytest.mark.parametrize(("flags", "scope"), [((), "m"), (("--revision=r",), "m@r")])
def test_purge_names_its_scope(directory, flags, scope):
    result = directory.run("evict", "--tenant=t", "--model=m", "--no-wait", *flags)
    assert result.out == f"t {scope} evicting\n"


@pytest.mark.parametrize(
    ("is_complete", "text"), [(True, "3 groups"), (False, "at least 3 groups")]
)
def test_purge_counts_the_deleted_groups(directory, is_complete, text):
    result = make_awaited("purged", evicted_groups=3, is_count_complete=is_complete)
    directory.script[Await] = [result]
    assert f"\n{text} deleted" in directory.run("evict", "--tenant=t").out
    document = directory.run("evict", "--tenant=t", "--json").data
    assert (document["evicted_groups"], document["is_count_complete"]) == (3, is_complete)


@pytest.mark.parametrize(
    ("disks", "leftovers", "places", "remedy"),
    [
        (("n1",), (), "on the disk of n1", "n1: start it with its disk and purge again"),
        ((), (VERSIONS, UNSEEN), "in the bucket of cold", "cold: it keeps old versions"),
    ],
)
def test_purge_that_has_left_data_fails(directory, disks, leftovers, places, remedy):
    directory.script[Await] = [make_awaited("purged", skipped_disks=disks, leftovers=leftovers)]
    result = directory.run("evict", "--tenant=t", code=1)
    assert f"purged, except {places}\n{remedy}" in result.out
    assert result.err.endswith(f"data may remain {places}\n")


def test_bucket_that_only_may_keep_data_is_named_without_a_failure(directory):
    directory.script[Await] = [make_awaited("purged", leftovers=(UNSEEN,))]
    printed = directory.run("evict", "--tenant=t").out
    assert printed.endswith("purged\nwarm: it may keep old versions\n")


def test_purge_fails_while_a_removed_store_may_keep_data(directory):
    removed = Leftover("old", "it has left", is_confirmed=True, has_left_settings=True)
    directory.script[Await] = [make_awaited("purged", leftovers=(VERSIONS, removed))]
    error = directory.run("evict", "--tenant=t", code=1).err
    assert error.endswith("data may remain in the bucket of cold and in the removed store old\n")
