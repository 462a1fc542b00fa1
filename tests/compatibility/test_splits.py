"""The split of a refused run, between this release and 0.5, which has it as digits in `holder`."""

import pytest

from pinfold.core import runs
from pinfold.core.errors import Refusal, Split, SplitPart
from pinfold.packing import Dialect, Packer, decode_untyped
from pinfold.processes.cluster import ClusterOptions
from tests.compatibility.mixed import MixedCluster
from tests.compatibility.releases import ROOT, for_releases_since, run_python

CLIENT = """
import sys, pinfold
layout = pinfold.Layout()
keys = [pinfold.Key("t", "m", "1", layout, str(n), 1) for n in range(14)]
with pinfold.connect(sys.argv[1], timeout_ms=30_000) as cache:
    cache.store_chain(keys, [[b"x"]], start=2)
    cache.store_chain(keys, [[b"x"]] * 14, run=32)
    groups = sorted(cache.list_groups().groups, key=lambda group: int(group.prefix))
    print([group.chunks for group in groups])
"""


@pytest.mark.parametrize(
    ("check", "split", "digits"),
    [
        (runs.TOO_LONG, Split(0), "0"),
        (runs.TOO_LONG, Split(101), "101"),
        (runs.OVERLAPS, Split(parts=(SplitPart(1, True), SplitPart(2))), "100"),
        (runs.MIXED_REUSE, Split(parts=(SplitPart(2), SplitPart(1), SplitPart(1))), "0020"),
    ],
)
@pytest.mark.parametrize("dialect", Dialect)
def test_split_keeps_its_released_form(dialect, check, split, digits):
    refusal = Refusal("SplitRun", check=check, split=split)
    packer = Packer(Refusal, dialect)
    data = packer.encode(refusal)
    released = ["SplitRun", "", "", check, digits, 0]
    fields = decode_untyped(data)
    assert fields[: len(released)] == released
    assert (fields == released) is (dialect is not Dialect.TOLERANT)  # records get no new field
    assert packer.decode(data) == refusal


@pytest.mark.processes
@pytest.mark.slow
@for_releases_since("0.5")
@pytest.mark.parametrize("is_client_old", [False, True])
def test_client_follows_the_splits_of_another_release(old, is_client_old):
    options = ClusterOptions(("n1",), values={"node.dram": "16MiB", "node.group": "24KiB"})
    with MixedCluster(options, str(old), set() if is_client_old else {"directory"}) as cluster:
        lengths = run_python(old if is_client_old else ROOT, "-c", CLIENT, cluster.endpoint)
    assert lengths.strip() == "[2, 1, 3, 6, 2]"
