"""Which copies are stranded while a node's disk refuses writes, and after it has recovered."""

import pytest

from pinfold.core.directory.records import stranded
from pinfold.core.ids import Tier
from pinfold.core.reports import DISK_IS_WRITABLE
from tests.support.directory_harness import N1
from tests.support.staged_directory import StagedDirectory

FILES = "abcdefghij"
MEMORY_SLOTS = 5


def make_node():
    """Return a node with `m` in memory, and more files than one step examines."""
    d = StagedDirectory(N1, housekeeping_items=1)
    d.fill("m" + FILES)
    for name in FILES:
        d.change_copy(name, 0, tier=Tier.SSD)
    return d


def report(d, memory_slots, *, finish=True):
    ctx = d.context()
    stranded.set_memory_slots(ctx, N1, memory_slots)
    if finish and N1 in d.state.stuck_space.stranded:
        stranded.examine_next_copies(ctx, N1)


def select(d, condition):
    copies = {name: d.state.copies[group][0] for name, group in d.ids.items()}
    return "".join(name for name, copy in copies.items() if condition(d.state, copy))


def test_only_files_are_stranded_and_the_rest_is_confined_to_memory():
    d = make_node()
    report(d, MEMORY_SLOTS)
    assert select(d, stranded.is_stranded) == FILES
    assert select(d, stranded.is_confined_to_memory) == "m"
    assert stranded.count_usable_slots(d.state, N1) == len(FILES) + MEMORY_SLOTS


def test_new_memory_size_needs_no_new_pass():
    d = make_node()
    report(d, MEMORY_SLOTS)
    report(d, 2, finish=False)
    assert stranded.count_usable_slots(d.state, N1) == len(FILES) + 2


def test_recovery_releases_the_copies_in_batches():
    d = make_node()
    report(d, MEMORY_SLOTS)
    report(d, DISK_IS_WRITABLE, finish=False)
    assert select(d, stranded.is_stranded) == "hij"
    assert select(d, stranded.is_confined_to_memory) == ""
    assert not stranded.are_tiers_known(d.state, N1)
    d.tick()
    assert select(d, stranded.is_stranded) == ""
    assert stranded.count_usable_slots(d.state, N1) is None
    assert stranded.are_tiers_known(d.state, N1)


def test_disk_that_fails_during_its_recovery_strands_all_files_again():
    d = make_node()
    report(d, MEMORY_SLOTS)
    report(d, DISK_IS_WRITABLE, finish=False)
    report(d, MEMORY_SLOTS)
    assert select(d, stranded.is_stranded) == FILES


@pytest.mark.parametrize("has_failed", [False, True])
def test_stopped_node_has_no_stranded_copies(has_failed):
    d = make_node()
    report(d, MEMORY_SLOTS if has_failed else DISK_IS_WRITABLE)
    d.send_heartbeat(N1, last=True)
    d.tick()
    assert select(d, stranded.is_stranded) == ""
    assert stranded.count_usable_slots(d.state, N1) is None
