"""`pinfold doctor`, which diagnoses the host, settings and cluster, and `pinfold config`.

Each check yields a one-line finding. The checks change nothing: they open stores read-only, bind
ports only briefly, and send only status queries. In a bucket, they write and delete an empty
object.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import attrs
import click
from attrs import define, evolve

from pinfold import __version__
from pinfold.backends.tiers.blockfile import VERSION as BLOCKS
from pinfold.cli.common import Given, pass_given, shared
from pinfold.cli.entry import EXTRAS
from pinfold.core.directory.state import FORMAT
from pinfold.core.effects import META
from pinfold.core.errors import WorldError
from pinfold.settings import Settings
from pinfold.settings.cells import names_cells, read_cells
from pinfold.settings.keys import client_key
from pinfold.settings.memory import why_too_large
from pinfold.settings.sources import Config, ConfigError
from pinfold.settings.stores import open_shared
from pinfold.settings.units import about_size, show_size
from pinfold.transport.envelope import VERSION as PROTOCOL
from pinfold.transport.keys import without_key

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"

DISTRIBUTIONS: Final = {"zmq": "pyzmq"}


@define(frozen=True)
class Finding:
    """The result of one check.

    `what` names the subject, `verdict` is `ok`, `warn` or `fail`, and `sentence` is the message.
    """

    what: str
    verdict: str
    sentence: str


def examine(
    load_config: Callable[[], Config], timeout_ms: int, backups: Path | None = None
) -> list[Finding]:
    """Run all checks in dependency order, and return their findings.

    `backups` is the folder of the backups; None means next to the metadata folder.
    """
    found = [_formats(), _python(), *_extras(), _clock(), _shared_memory()]
    try:
        config = load_config()
    except ConfigError as error:
        return [*found, Finding("config", FAIL, str(error))]
    given = sum(1 for origin in config.origins.values() if origin != "default")
    found.append(
        Finding(
            "config",
            OK,
            f"{given} of {len(config.origins)} settings are set, the rest are defaults",
        )
    )
    settings = config.settings
    if any(finding.verdict == FAIL for finding in found):
        return found
    found += [
        _store(settings),
        _backup(settings, backups or settings.directory.data.absolute().parent),
    ]
    found += [*_shared_stores(settings), _memory(settings), _disk(settings)]
    cluster, reachable = _cluster(settings, config.origins, timeout_ms)
    return [*found, *cluster, _port(settings, reachable)]


def _formats() -> Finding:
    """Report the versions of the protocol, record and block file formats.

    Two releases can share a cluster, its metadata or its disks only if these match.
    """
    return Finding(
        "pinfold", OK, f"{__version__}: protocol {PROTOCOL}, records {FORMAT}, block files {BLOCKS}"
    )


def _python() -> Finding:
    now = ".".join(map(str, sys.version_info[:3]))
    if sys.platform != "linux":
        return Finding("python", FAIL, f"pinfold requires Linux, but this is {sys.platform}")
    if sys.version_info >= (3, 15):
        return Finding(
            "python",
            WARN,
            f"Python {now} is newer than those pinfold is tested with (3.11 to 3.14)",
        )
    return Finding("python", OK, f"Python {now}")


def _extras() -> list[Finding]:
    found = []
    for library, extra in EXTRAS.items():
        try:
            import_module(library)
            known = version(DISTRIBUTIONS.get(library, library))
        except PackageNotFoundError:
            found.append(Finding(library, OK, "installed, version unknown"))
        except ImportError as error:
            found.append(
                Finding(library, FAIL, f"{error}: pip install 'pinfold[server]' (extra {extra})")
            )
        else:
            found.append(Finding(library, OK, f"version {known}"))
    return found


def _clock() -> Finding:
    before = time.monotonic_ns()
    time.sleep(0.01)
    passed_ms = (time.monotonic_ns() - before) / 1e6
    if not 9 <= passed_ms <= 2_000:
        return Finding(
            "clock",
            FAIL,
            f"a 10 ms sleep took {passed_ms:.1f} ms on the monotonic clock; leases would be "
            "unreliable",
        )
    if time.gmtime().tm_year < 2024:
        return Finding(
            "clock",
            WARN,
            f"the date is {time.strftime('%Y-%m-%d', time.gmtime())}; new IDs derive from it",
        )
    return Finding("clock", OK, f"monotonic; a 10 ms sleep took {passed_ms:.1f} ms")


def free_bytes(path: Path) -> int:
    """Return the space available on the file system that holds, or will hold, `path`.

    Raises OSError.
    """
    while not path.exists() and path != path.parent:
        path = path.parent
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def _shared_memory() -> Finding:
    try:
        free = free_bytes(Path("/dev/shm"))
    except OSError as error:
        return Finding("shm", WARN, f"/dev/shm can't be used: {error.strerror}")
    return Finding("shm", OK if free >= 2**26 else WARN, f"{about_size(free)} free in /dev/shm")


def _store(settings: Settings) -> Finding:
    from pinfold.backends.base import StoreError, StoreMissing
    from pinfold.backends.metadata.ceiling import CeilingStore
    from pinfold.backends.metadata.lmdb import LmdbStore
    from pinfold.core.directory.state import RECORD_TYPES

    own = settings.directory
    whose = f"directory/{own.shard}"
    try:
        with LmdbStore(
            own.data, RECORD_TYPES, owner=whose, shard=own.shard, readonly=True, versions=FORMAT
        ) as store:
            tables = (store if own.store == "lmdb" else CeilingStore(store, tell=str)).load()
            if store.is_copy:
                what = (
                    f"{own.data} is a copy and may be out of date: run `pinfold restore` before "
                    "starting the directory"
                )
                return Finding("store", FAIL, what)
            records = (
                f"{len(tables['groups'])} groups" if own.store == "lmdb" else "in-memory metadata"
            )
            return Finding(
                "store",
                OK,
                f"{own.data} has store {store.identity.store_id}, term {store.term}, {records}",
            )
    except StoreMissing as error:
        return Finding("store", WARN, f"{error}; starting a directory here creates one")
    except StoreError as error:
        return Finding("store", FAIL, str(error))


def _backup(settings: Settings, where: Path) -> Finding:
    """Report on the newest metadata backup in `folder`."""
    if settings.directory.store == "memory":
        return Finding(
            "backup", OK, "none is needed: each start rebuilds the metadata from nodes and stores"
        )
    from pinfold.backends.base import StoreError
    from pinfold.backends.metadata.lmdb_folder import DATA_NAME
    from pinfold.cli.backups import open_store

    copies = (
        [where, *where.iterdir(), *settings.directory.data.glob("before-*")]
        if where.is_dir()
        else []
    )
    files = [
        copy / DATA_NAME for copy in copies if copy.absolute() != settings.directory.data.absolute()
    ]
    files = sorted(
        [file for file in files if file.is_file()], key=lambda file: file.stat().st_mtime
    )
    if not files:
        return Finding(
            "backup", OK, f"none found in {where}; `pinfold restore --from-nodes` works without one"
        )
    newest = files[-1].parent
    hours = (time.time() - files[-1].stat().st_mtime) / 3_600
    try:
        with open_store(settings, newest) as store:
            tables = store.load()
    except StoreError as error:
        return Finding("backup", WARN, f"the newest of {len(files)} can't be used: {error}")
    revision, groups = tables[META][META].revision, len(tables["groups"])
    which = f"{newest}, {hours:.1f} hours old, at revision {revision}, with {groups} groups"
    return Finding("backup", OK, f"{len(files)} in {where}; the newest is {which}")


def _shared_stores(settings: Settings) -> list[Finding]:
    found = []
    for name, store in settings.stores.items():
        what = f"stores.{name}"
        if store.compression != "none" and not find_spec("zstandard"):
            found.append(
                Finding(what, FAIL, "compressed stores need zstandard: pip install 'pinfold[zstd]'")
            )
        elif isinstance(store.path, str):
            found.append(_bucket(what, store.path))
        elif not store.path.is_dir():
            found.append(
                Finding(
                    what,
                    FAIL,
                    f"{store.path} is not a folder; create it on storage that all nodes share",
                )
            )
        elif not os.access(store.path, os.R_OK | os.W_OK | os.X_OK):
            found.append(
                Finding(what, FAIL, f"{store.path} can't be read and written by this user")
            )
        else:
            free = free_bytes(store.path)
            verdict = OK if free >= store.capacity_bytes else WARN
            wanted = show_size(store.capacity_bytes)
            found.append(
                Finding(
                    what,
                    verdict,
                    f"{store.path} has {about_size(free)} free; up to {wanted} may be stored there",
                )
            )
    return found


def _bucket(what: str, url: str) -> Finding:
    try:
        mark = open_shared(url).check(10, write=True)
    except WorldError as error:
        return Finding(what, FAIL, str(error))
    return Finding(
        what,
        OK,
        f"{url} is readable and writable, and "
        + (f"marked {mark!r}" if mark else "not marked yet"),
    )


def _memory(settings: Settings) -> Finding:
    if why := why_too_large(settings.node.dram_bytes):
        return Finding("memory", FAIL, why)
    try:
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        free = next(
            int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:")
        )
    except (OSError, StopIteration, ValueError):
        return Finding("memory", WARN, "cannot read the available memory from /proc/meminfo")
    wanted = settings.node.dram_bytes
    verdict = OK if free > wanted else FAIL
    return Finding(
        "memory",
        verdict,
        f"{about_size(free)} of memory is free; a node's DRAM tier needs {show_size(wanted)}",
    )


def _disk(settings: Settings) -> Finding:
    try:
        free = free_bytes(settings.node.data.absolute())
    except OSError as error:
        return Finding("disk", FAIL, f"{settings.node.data} can't be used: {error.strerror}")
    wanted = settings.node.ssd_bytes
    verdict = OK if free > wanted else WARN
    sentence = (
        f"{about_size(free)} is free for {settings.node.data}; the SSD tier may use "
        f"{show_size(wanted)}"
    )
    return Finding("disk", verdict, sentence)


def _cluster(
    settings: Settings, origins: Mapping[str, str], timeout_ms: int
) -> tuple[list[Finding], bool]:
    """Check the directory, and that this host can reach each node.

    Return the findings, and whether the directory responded.
    """
    from pinfold.processes import probe

    if names_cells(settings.client.endpoints):
        try:
            cells = read_cells(settings.client.endpoints)
        except ValueError as error:
            return [Finding("cells", FAIL, str(error))], False
        each = {
            name: evolve(settings, client=evolve(settings.client, endpoints=cells[name]))
            for name in cells
        }
        seen = [
            (name, one) for name in cells for one in _cluster(each[name], origins, timeout_ms)[0]
        ]
        return [evolve(one, sentence=f"cell {name}: {one.sentence}") for name, one in seen], False
    endpoint = settings.client.endpoints[0]
    try:
        report = probe.status(
            ",".join(settings.client.endpoints), timeout_ms, client_key(settings.keys.file)
        )
    except WorldError as error:
        verdict = FAIL if origins["client.endpoints"] != "default" else WARN
        why = (
            probe.why_unreached(endpoint)
            or "the port is open: check that it is a directory and that #KEY is correct"
        )
        return [Finding("directory", verdict, f"{error}; {why}")], False
    nodes = [line for line in report.nodes if not line.store]
    missing = [line.node for line in nodes if not (line.alive and line.ready)]
    verdict = OK if nodes and not missing else WARN
    sentence = (
        f"{endpoint} is reachable; {len(nodes) - len(missing)} of {len(nodes)} nodes are ready"
    )
    found = [
        Finding(
            "directory", verdict, sentence + (f", but not {', '.join(missing)}" if missing else "")
        )
    ]
    if report.trouble:
        found.append(Finding("groups", FAIL, f"new groups are refused: {report.trouble}"))
    for line in nodes:
        if any(fill.short for fill in line.tiers):
            found.append(
                Finding(
                    "node",
                    WARN,
                    f"the disk of {line.node} has less space than configured (`pinfold status`)",
                )
            )
        if line.stuck:
            found.append(
                Finding("node", WARN, f"{line.node} is stuck: {line.stuck[0]} (`pinfold status`)")
            )
        why = probe.why_unreached(line.address) if line.alive else ""
        found += [
            Finding("node", FAIL, f"{line.node}: {symptom.detail}") for symptom in line.symptoms
        ]
        if line.alive and not why:
            try:
                probe.node_status(line.address, 2 * timeout_ms, client_key(settings.keys.file))
            except WorldError:
                why = "the port is open, but the node does not respond"
        if why:
            what = (
                f"{line.node} is unreachable from this host at {line.address}: {why}. Check the "
                "firewall and node.advertise"
            )
            found.append(Finding("node", FAIL, what))
    return found, True


def _port(settings: Settings, reachable: bool) -> Finding:
    from pinfold.processes.probe import can_bind

    bind = settings.directory.bind
    if not bind.startswith("tcp://"):
        return Finding("port", OK, f"{bind} needs no port")
    host, _, port = bind.removeprefix("tcp://").rpartition(":")
    host = "0.0.0.0" if host == "*" else host.strip("[]")
    if reachable and (settings.directory.advertise or bind) in map(
        without_key, settings.client.endpoints
    ):
        return Finding("port", OK, f"{bind} is in use by the running directory")
    if can_bind(host, int(port)):
        return Finding("port", OK, f"{bind} is free")
    return Finding("port", FAIL, f"{bind} is in use, or is not an address of this host")


@click.command()
@click.option(
    "--backups",
    type=click.Path(path_type=Path),
    help="Folder of backups.  [default: next to directory.data]",
)
@shared
@pass_given
def doctor(given: Given, backups: Path | None) -> int:
    """Diagnose the host, configuration and cluster.

    Prints one line per check. Exits with 1 if any check fails.
    """
    timeout_ms = 1_000
    with suppress(ConfigError):  # reported as a finding
        timeout_ms = given.config.given.get("client.timeout", timeout_ms)
    findings = examine(lambda: given.config, timeout_ms, backups)
    failed = sum(1 for finding in findings if finding.verdict == FAIL)
    given.data(
        {"failed": failed, "findings": [attrs.asdict(finding) for finding in findings]},
        lambda: [
            f"{finding.verdict:4}  {finding.what:14}  {finding.sentence}" for finding in findings
        ],
    )
    return 1 if failed else 0


@click.group()
def config() -> None:
    """Inspect the configuration."""


@config.command()
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@shared
@pass_given
def show(given: Given, origin: bool) -> None:
    """Print the effective settings as TOML.

    The output can be passed to --config.
    """
    rows = given.config.rows()
    document = [
        {"key": row.key, "value": row.value} | ({"origin": row.origin} if origin else {})
        for row in rows
    ]
    given.data(document, lambda: _toml(given, origin))


def _toml(given: Given, origin: bool) -> list[str]:
    """Format the settings as TOML. With `origin`, add each value's origin as a comment."""
    config = given.config
    lines, section = [], ""
    for line in config.toml(only_set=False).splitlines():
        if line.startswith("["):
            section = line.strip("[]").replace('"', "")
        name, equals, _ = line.partition(" = ")
        said = f"{line:<48} # {config.origins[f'{section}.{name}']}" if origin and equals else line
        lines.append(said)
    return lines


COMMANDS = (doctor, config)
