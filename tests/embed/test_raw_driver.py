"""The core API that the guide describes for hosts that bring their own event loop."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

from pinfold import ClientConfig, Tier
from pinfold.backends.checksums import get_checksum_function
from pinfold.client.calls import make_put_request
from pinfold.core import commands, requests
from pinfold.core.client import Client
from pinfold.core.client.calls import Do, Done, Failed, GetGroup
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.driver import Outcome
from pinfold.core.errors import WorldError
from pinfold.core.ids import group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.embed import ClientEndpoint, decode, encode
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig
from tests.support.embed_hosts import ROOT, SteppedHost, make_key, read_guide_programs

KEY = make_key("a")


class MinimalStore:
    """A store with only the two methods of the `Store` protocol."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[Any, Any]] = {}

    def load(self) -> dict[str, dict[Any, Any]]:
        return {name: dict(rows) for name, rows in self.tables.items()}

    def commit(self, writes: Any) -> Outcome:
        for table, key, record in writes:
            rows = self.tables.setdefault(table, {})
            rows[key] = record
            if record is None:
                del rows[key]
        return Outcome.DONE


class RawDirectory:
    """The guide's raw directory, as an endpoint of a `SteppedHost`."""

    address = "directory"

    def __init__(self, host: SteppedHost, store: MinimalStore) -> None:
        self.host = host
        self.inbox = []
        self.outbox = []
        self.guide: dict[str, Any] = {}
        exec(read_guide_programs()["raw_directory.py"], self.guide)  # noqa: S102  # trusted
        self.guide["now"] = host.clock_ms
        self.driver = self.guide["start_directory"](store, self)

    @property
    def wait_ms(self) -> int:
        return 0 if self.inbox else max(0, self.driver.alarm - self.host.now)

    def send(self, target: str, message: Any) -> None:
        self.outbox.append((target, encode(message, self.address, target)))

    def receive(self, data: bytes) -> None:
        self.inbox.append(decode(data, self.address)[1])

    def step(self) -> list[tuple[str, bytes]]:
        messages = self.inbox
        self.inbox = []
        self.outbox = []
        self.guide["run_once"](self.driver, messages)
        return self.outbox


def test_guides_directory_starts_on_an_empty_or_used_store_with_running_nodes() -> None:
    host = SteppedHost()
    store = MinimalStore()
    host.put(KEY, [b"a"])
    for holds in (1, 2):
        directory = host.add(RawDirectory(host, store))
        host.advance(3_000)
        host.client = host.add(ClientEndpoint(clock_ms=host.clock_ms))
        host.call(Do(commands.Pin(group_id(KEY))))
        assert len(directory.driver.machine.state.holds) == holds


def test_driver_raises_once_its_directory_has_halted() -> None:
    host = SteppedHost()
    store = MinimalStore()
    outdated = MinimalStore()
    for _ in range(2):
        outdated.tables = store.load()
        host.add(RawDirectory(host, store))
        host.advance(3_000)
    host.put(KEY, [b"a"])
    host.add(RawDirectory(host, outdated))
    with pytest.raises(WorldError, match="StoreRegressed"):
        host.advance(10_000)


def make_cluster(**options: Any) -> EmbeddedCluster:
    cluster = EmbeddedCluster(EmbeddedConfig(with_bytes=True, group_slots=0), **options)
    cluster.add_client(ClientConfig("client/a", (DIRECTORY,), "a"))
    cluster.settle()
    return cluster


@pytest.mark.parametrize("checksum", ["crc32", "xxh3"])
@pytest.mark.parametrize(("damaged", "result"), [(1, Done), (100, Failed)])
def test_core_get_never_returns_damaged_bytes(checksum: str, damaged: int, result: type) -> None:
    cluster = make_cluster()
    member = cluster.members["client/a"]
    if checksum != "crc32":
        functions = {checksum: get_checksum_function(checksum)}
        member.driver.machine = Client(member.machine.config, checksums=functions).copy()
    cluster.call("client/a", make_put_request(KEY, [b"good"], checksum=checksum).op)
    handle = member.driver.handle
    remaining = iter(range(damaged))

    def handle_damaged(event: Any, now: int) -> Any:
        if isinstance(event, requests.Blocks) and next(remaining, None) is not None:
            event.data = (b"evil",)
        return handle(event, now)

    member.driver.handle = handle_damaged
    got = cluster.call("client/a", GetGroup(group_id(KEY)))
    assert isinstance(got, result)
    assert got.value.data == (b"good",) if result is Done else "Corrupt" in str(got.refusal)


def test_zero_group_slots_accepts_megabyte_groups() -> None:
    tiers = (TierRoom(Tier.DRAM, 4_096), TierRoom(Tier.SSD, 61_440, slab=False))
    assert NodeConfig("n1", "n1", (DIRECTORY,), tiers, group_slots=0).group_slots == 4_096
    put = make_put_request(KEY, [bytes(2 << 20)]).op
    assert isinstance(make_cluster().call("client/a", put), Done)


def test_embedded_cluster_restarts_its_directory_on_any_store(tmp_path: Path) -> None:
    store_class = runpy.run_path(str(ROOT / "examples" / "sqlite_store.py"))["SqliteStore"]
    with store_class(tmp_path / "meta.db", RECORD_TYPES) as store:
        cluster = make_cluster(store=store)
        cluster.call("client/a", make_put_request(KEY, [b"a"]).op)
        cluster.crash_directory()
        cluster.start_directory()
        cluster.advance(2_000)
        assert (cluster.state.meta.term, list(cluster.state.groups)) == (2, [group_id(KEY)])
        cluster.check()


@pytest.mark.parametrize(
    "name", ["NodeConfig", "TierRoom", "Recorder", "core.audit.audit_cluster", "embed.serve"]
)
def test_reference_has_what_an_embedding_needs(name: str) -> None:
    pages = "".join(
        (ROOT / f"docs/reference/{page}.md").read_text() for page in ("core", "testing")
    )
    assert f".{name}\n" in pages
