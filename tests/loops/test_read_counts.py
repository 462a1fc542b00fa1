"""What a client reports to a node about its reads from shared memory."""

import pytest

from pinfold.core.ids import CopyId
from pinfold.core.requests import HaveRead
from pinfold.loops.client.read_counts import ReadCounts

COPY = CopyId(0, 1, 0)


@pytest.mark.parametrize(
    ("first_blocks", "group_reads"), [((0, 0, 0), 3), ((0, 4, 8), 1), ((4, 8, 12), 1)]
)
def test_run_is_read_as_often_as_its_first_chunk_and_at_least_once(first_blocks, group_reads):
    counts = ReadCounts()
    for first_block in first_blocks:
        counts.add("node", COPY, first_block, chunks=2)
    report = HaveRead("client", ((COPY, group_reads),), ((COPY, 6),))
    assert list(counts.make_reports("client")) == [("node", report)]


def test_full_report_still_counts_the_copies_that_it_has(monkeypatch):
    monkeypatch.setattr("pinfold.loops.client.read_counts.REPORTED_COPIES_MAX", 1)
    counts = ReadCounts()
    for copy in (COPY, CopyId(0, 2, 0), COPY):
        counts.add("node", copy, 0, chunks=1)
    ((_, report),) = counts.make_reports("client")
    assert report.reads == ((COPY, 2),)
