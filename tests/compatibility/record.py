"""Record the fixture of `test_released.py`.

Run this script with release 0.2 (0eaf924): `PYTHONPATH=RELEASE python -P record.py ARCHIVE`. It
must use that release's import paths and names.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

import pinfold
from pinfold.backends.lmdb import LmdbStore
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.core.ids import Tier
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.zmq import ClientWire

GROUPS = 6
VALUES = {"node.dram": "8MiB", "node.ssd": "64MiB", "node.share": "false"}


def make_group(number):
    """Return the key and the blocks of a test group."""
    key = pinfold.Key(
        f"tenant-{number % 2}", "model", "revision", pinfold.Layout(), f"prefix-{number}", 2
    )
    return key, [bytes([number, block]) * (1_000 << number) for block in range(2)]


def record_client_frames(cluster):
    """Return the frames that a client sends for one call of each common kind.

    Each message is paired with the role of its receiver.
    """
    # Import here, because these names exist only in release 0.2, and the tests import this module
    # with the current code.
    from pinfold.transport.codec import compose, parcel
    from pinfold.transport.queues import labelled, owned

    sent = []

    class RecordingWire(ClientWire):
        def send(self, target, message):
            envelope, payload = compose(message, self.name, store=self.store_id, limits=self.limits)
            frames = [parcel([envelope]), *map(owned, labelled(payload, 1))]
            sent.append(
                [
                    "directory" if target == cluster.endpoint else "node",
                    [frame.hex() for frame in frames],
                ]
            )
            super().send(target, message)

    with pinfold.connect(cluster.endpoint, make_wire=RecordingWire, attempt_ms=5_000) as cache:
        key = make_group(4)[0]
        cache.stat(cache.status().nodes[0].address)
        cache.pin_prefix([key], request="r")
        cache.pin_many([key, make_group(0)[0]], request="r")
        cache.ref(key, request="r")
        cache.describe(key)
        cache.list_groups()
        cache.locate([key])
        cache.get_cache(key)
        cache.release_request("r")
        cache.put_cache(*make_group(GROUPS))
        cache.get_cache(make_group(GROUPS)[0])
        cache.evict_cache(make_group(GROUPS)[0], wait=True)
    return sent


def main(archive):
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder)
        with LocalCluster(ClusterOptions(("n1",), data, VALUES)) as cluster:
            with pinfold.connect(cluster.endpoint, session_name="kept", lease_ms=60_000) as cache:
                for number in range(GROUPS):
                    key, blocks = make_group(number)
                    cache.put_cache(key, blocks, tier=Tier.SSD if number % 3 == 1 else Tier.DRAM)
                    if number % 3 == 2:
                        cache.await_settled(key, cache.move_cache(key, "shared").move)
                cache.pin_cache(make_group(1)[0])
            (data / "client.json").write_text(json.dumps(record_client_frames(cluster)))
        with LmdbStore(data / "directory", RECORD_TYPES, readonly=True, versions=FORMAT) as store:
            store.backup(data / "backup")
        with tarfile.open(archive, "w:gz") as tar:
            for path in sorted(data.iterdir()):
                if path.name not in ("logs", "run") and path.suffix != ".toml":
                    tar.add(path, path.name, filter=strip_unix_owner_from_tar_member)


def strip_unix_owner_from_tar_member(member):
    """Remove the Unix user and group from a tar archive member."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    main(sys.argv[1])
