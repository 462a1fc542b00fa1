"""Record the fixture of `test_first_release.py`.

Run this script with release 0.1 (49e3df2): `PYTHONPATH=RELEASE python -P record_first.py ARCHIVE`.
It must use that release's import paths and names.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import pinfold
from pinfold.core.ids import Key, Layout, Tier

LAYOUTS = (Layout(), Layout(block_bytes=1024), Layout(checksum="xxh3"), Layout("float16", (4,)))
GROUPS = [
    (Key("t", "m", "r", layout, "prefix", 2), [bytes([at]) * 8, b"second.."])
    for at, layout in enumerate(LAYOUTS)
]

if __name__ == "__main__":
    from pinfold.cluster import ClusterOptions, LocalCluster

    with tempfile.TemporaryDirectory() as folder, tarfile.open(sys.argv[1], "w:gz") as archive:
        options = ClusterOptions(("n1",), Path(folder), {"node.dram": "8MiB"})
        with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
            for key, blocks in GROUPS:
                cache.put_cache(
                    key, blocks, tier=Tier.SSD, parent=None if key is GROUPS[0][0] else GROUPS[0][0]
                )
            cache.await_settled(key, cache.move_cache(key, "shared").move)
        for name in ("directory", "n1", "stores"):
            archive.add(Path(folder, name), name)
        archive.add(Path(pinfold.__file__).parents[1] / "examples/embed.py", "embed.py")
