"""`pinfold evict --tenant` on a real cluster, while the tenant writes and a node is down."""

import threading
from pathlib import Path

import pytest

import pinfold
from pinfold.loops.client import CallFailed
from pinfold.processes.cluster import LocalCluster
from tests.support.processes import in_process, small, until

BLOCK = b"k" * 5_000


def key(number: int, tenant: str = "t") -> pinfold.Key:
    return pinfold.Key(tenant, "m", "r", pinfold.Layout(), f"p{number}", 1)


def files(cluster: LocalCluster) -> set[Path]:
    """Return the block files on all nodes' disks and in the shared store."""
    folders = [
        cluster.data / "stores" / "shared",
        *(cluster.data / name / "ssd" for name in cluster.nodes),
    ]
    return {
        file
        for folder in folders
        for file in folder.rglob("*")
        if file.is_file() and file.stat().st_size > len(BLOCK)
    }


@pytest.mark.parametrize("store", ["lmdb", "memory"])
def test_nothing_is_left_of_what_was_begun_before(
    store: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with (
        small("n1", "n2", directory__store=store, node__dram="0") as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for number in range(20):
            cache.put_cache(key(number), [BLOCK])
        cache.put_cache(key(0, "other"), [BLOCK])
        assert len(files(cluster)) == 21
        cluster.kill("n2")
        ended, written = threading.Event(), list[int]()

        def write() -> None:
            number = 100
            while not ended.is_set():
                number += 1
                try:
                    cache.put_cache(key(number), [BLOCK], timeout_ms=2_000)
                    written.append(number)
                except CallFailed:
                    pass

        writer = threading.Thread(target=write)
        writer.start()
        try:
            until(lambda: written, "the tenant writes")
            purge, before = cache.purge("t").purge, len(written)
            until(lambda: len(written) > before + 3, "writes succeed after the purge starts")
        finally:
            ended.set()
            writer.join()
        if store == "memory":
            cluster.kill("directory")
            cluster.restart("directory")
        assert cache.await_purged(purge, timeout_ms=3_000).outcome == "timeout", "n2 is down"
        cluster.restart("n2")
        until(lambda: cache.await_purged(purge).outcome == "purged", "the purge completes")
        old = [key(number) for number in (*range(20), *written[:before])]
        assert cache.locate(old, prefix=False).routes == ()
        assert cache.get_cache(key(written[-1])).data, "groups created later remain"
        assert len(files(cluster)) == cache.status().groups
        cli = in_process(capfd, ("--endpoints", cluster.endpoint, "--json"))
        assert cli("evict", "--tenant", "t").data["outcome"] == "purged"
        assert len(files(cluster)) == 1, "only the other tenant's file remains"
        assert "pass either a group" in cli("evict", code=2).err


def test_one_revision_is_listed_and_purged_across_a_restart(capfd):
    revisions = ["v1", "v1#tp1", "v1#tp2", "v10#tp1", "v2#v1"]
    with small("n1") as cluster, pinfold.connect(cluster.endpoint) as cache:
        cli = in_process(capfd, ("--endpoints", cluster.endpoint, "--json"))

        def listed(*filters):
            return sorted(group["model_revision"] for group in cli("ls", *filters).data["groups"])

        for revision in revisions:
            cache.put_cache(
                pinfold.Key("t", "local", revision, pinfold.Layout(), "p", 1),
                [BLOCK],
                request="model:/ckpt",
            )
        assert listed("--model", "/ckpt", "--revision", "v1") == revisions[:3]
        assert "must not be empty" in cli("evict", "--tenant", "t", "--revision", "", code=2).err
        cache.purge("t", revision="v1#tp2")
        cluster.kill("directory")
        cluster.restart("directory")
        until(lambda: listed("--revision", "v1") == revisions[:2], "one variant is purged")
        assert (
            cli("evict", "--tenant", "t", "--model", "/ckpt", "--revision", "v1").data["outcome"]
            == "purged"
        )
        assert listed() == revisions[3:]
