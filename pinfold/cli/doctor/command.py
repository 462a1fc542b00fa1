"""`pinfold doctor`, which diagnoses the host, settings and cluster, and `pinfold config`.

Each check yields a one-line finding. The checks change nothing: they open stores read-only, bind
ports only briefly, and send only status queries. In a bucket, they write and delete an empty
object.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Final

import click
from attrs import evolve

from pinfold import __version__
from pinfold.backends.base import StoreDenied, StoreError, StoreMissing
from pinfold.backends.tiers.blockfile import VERSION as BLOCK_FILE_VERSION
from pinfold.backends.tiers.files import MARK_NAME
from pinfold.cli.backups import open_lmdb_store, open_local_store
from pinfold.cli.common import CliContext, pass_cli
from pinfold.cli.doctor.cluster import diagnose_cluster, diagnose_port
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding
from pinfold.cli.doctor.roles import HostRoles, infer_host_roles, read_role
from pinfold.cli.entry import EXTRAS
from pinfold.core.directory.state import FORMAT
from pinfold.core.effects import META
from pinfold.core.errors import WorldError
from pinfold.loops.roles import ADMIN, CLIENT, NODE
from pinfold.processes.site import is_on_this_host
from pinfold.settings import Settings, StoreSettings
from pinfold.settings.cells import parse_cell_endpoints
from pinfold.settings.etcd import ETCD_DENIALS, connect_etcd, open_etcd_store
from pinfold.settings.memory import describe_memory_overcommit
from pinfold.settings.site import depends_on_cell
from pinfold.settings.sources import Config, ConfigError
from pinfold.settings.stores import open_shared_store
from pinfold.settings.units import format_rounded_size, format_size
from pinfold.system.clock import perf_counter_ns, wall_time
from pinfold.transport.envelope import VERSION as PROTOCOL_VERSION
from pinfold.transport.keys import DIRECTORY

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd_client import EtcdClient

DISTRIBUTIONS: Final = {"zmq": "pyzmq"}
SERVER_LIBRARIES: Final = ("lmdb", "numpy", "prometheus_client")
MEMINFO: Final = Path("/proc/meminfo")
HUNG_S = 5.0
"""How long a file system may take to respond. The checks that need a hung one are skipped."""


def run_diagnostics(
    load_config: Callable[[], Config],
    timeout_ms: int,
    backups: Path | None = None,
    load_cell: Callable[[str], Config] | None = None,
) -> list[Finding]:
    """Run all checks in dependency order, and return their findings.

    `backups` is the folder of the backups; None means next to the metadata folder. `load_cell`
    returns one cell's configuration.
    """
    findings = [
        _report_format_versions(),
        _diagnose_python(),
        *_diagnose_optional_dependencies(),
        _diagnose_clock(),
        _diagnose_shared_memory(),
    ]
    try:
        config = load_config()
    except ConfigError as error:
        return [*findings, Finding("config", FAIL, str(error))]
    explicit_count = sum(1 for origin in config.origins.values() if origin != "default")
    findings.append(
        Finding(
            "config",
            OK,
            f"{explicit_count} of {len(config.origins)} settings are set, the rest are defaults",
        )
    )
    host = infer_host_roles(config)
    settings = evolve(config.settings, keys=evolve(config.settings.keys, file=host.key))
    if ADMIN not in host.kinds:
        findings.append(
            Finding("role", OK, f"checking a host with keys for: {', '.join(host.kinds)}")
        )
    if host.kinds == (CLIENT,):
        findings = [each for each in findings if each.what not in SERVER_LIBRARIES]
    if any(finding.verdict == FAIL for finding in findings):
        return findings
    cells = {"": settings}
    running = set[str]()
    if load_cell and any(map(depends_on_cell, config.values.values())):
        with suppress(ValueError):  # `diagnose_cluster` reports an invalid cell list
            names = parse_cell_endpoints(settings.client.endpoints)
            cells = {f"cell {name}: ": load_cell(name).settings for name in names}
    nodes = set[str]()
    cluster = diagnose_cluster(settings, config.origins, timeout_ms, running, nodes)
    # A site's operator has the key of every node, wherever it runs.
    is_operator = ADMIN in host.kinds and bool(settings.site.folder)
    has_node = NODE in host.kinds and not (
        is_operator and nodes and not any(map(is_on_this_host, nodes))
    )
    for label, cell in cells.items():
        stores = _diagnose_metadata(cell, host, backups, running)
        is_own = has_node and (not host.node_cells or cell.site.cell in host.node_cells)
        stores += [
            _diagnose_shared_store(f"stores.{name}", each)
            for name, each in cell.stores.items()
            if is_own or (is_operator and isinstance(each.path, str))
        ]
        findings += [evolve(each, sentence=label + each.sentence) for each in stores]
    if has_node:
        findings += [_diagnose_memory(settings), *_diagnose_node_folders(config)]
    findings += cluster
    if nodes:
        findings += _diagnose_data_path(settings, host, timeout_ms)
    if DIRECTORY not in host.kinds:
        return findings
    if settings.site.folder and config.origins["directory.bind"] == "default":
        return findings  # the cell list gives the ports
    return [*findings, diagnose_port(settings, running)]


def _is_hung(look: Callable[[], object]) -> bool:
    """Run file system calls in a thread that may never end, and return whether they block."""

    def look_quietly() -> None:
        with suppress(OSError):
            look()

    thread = Thread(target=look_quietly, name="pinfold-doctor", daemon=True)
    thread.start()
    thread.join(HUNG_S)
    return thread.is_alive()


def _diagnose_hung_folder(subject: str, folder: Path) -> Finding | None:
    if _is_hung(lambda: os.statvfs(folder)):
        return Finding(subject, FAIL, f"{folder} has not responded for {HUNG_S:g} s")
    return None


def _diagnose_metadata(
    settings: Settings, host: HostRoles, backups: Path | None, running: set[str]
) -> list[Finding]:
    """Check one cell's metadata store and backups, if this host uses them."""
    if DIRECTORY not in host.kinds and ADMIN not in host.kinds:
        return []
    data = settings.directory.data
    if finding := _diagnose_hung_folder("store", data):
        return [finding]
    if settings.etcd.endpoints:
        findings = _diagnose_etcd(settings, running)
    elif settings.site.folder and not os.path.lexists(data):
        findings = [
            Finding("store", OK, f"not checked: {data} is not on this host (directory.data)")
        ]
    else:
        findings = [_diagnose_metadata_store(settings)]
    return [*findings, _diagnose_backups(settings, backups or data.absolute().parent)]


def _diagnose_node_folders(config: Config) -> list[Finding]:
    """Check the SSD tier's folder, which in a site each node derives from its name."""
    settings = config.settings
    if not settings.site.folder or config.origins["node.data"] != "default":
        return [_diagnose_disk(settings)]
    return [
        _diagnose_disk(evolve(settings, node=evolve(settings.node, data=folder)))
        for folder in sorted(Path().glob("pinfold-data/*/nodes/*"))
    ] or [Finding("disk", OK, "not checked: pass --set node.data=FOLDER")]


def _has_space(folder: Path, free: int, needed: int) -> bool:
    """Return whether `needed` bytes fit, counting the files that are already in `folder`."""
    if free < needed:
        for parent, _, names in os.walk(folder):
            for name in names:
                with suppress(OSError):
                    free += Path(parent, name).stat().st_size
    return free >= needed


def _report_format_versions() -> Finding:
    """Report the versions of the protocol, record and block file formats.

    Two releases can share a cluster, its metadata or its disks only if these match.
    """
    return Finding(
        "pinfold",
        OK,
        f"{__version__}: protocol {PROTOCOL_VERSION}, records {FORMAT}, block files "
        f"{BLOCK_FILE_VERSION}",
    )


def _diagnose_python() -> Finding:
    python_version = ".".join(map(str, sys.version_info[:3]))
    if sys.platform != "linux":
        return Finding("python", FAIL, f"pinfold requires Linux, but this is {sys.platform}")
    if sys.version_info >= (3, 15):
        return Finding(
            "python",
            WARN,
            f"Python {python_version} is newer than those pinfold is tested with (3.11 to 3.14)",
        )
    return Finding("python", OK, f"Python {python_version}")


def _diagnose_optional_dependencies() -> list[Finding]:
    findings = []
    for library, extra in EXTRAS.items():
        try:
            import_module(library)
            installed_version = version(DISTRIBUTIONS.get(library, library))
        except PackageNotFoundError:
            findings.append(Finding(library, OK, "installed, version unknown"))
        except ImportError as error:
            findings.append(
                Finding(
                    library, FAIL, f"{error}: pip install '.[server]' in a clone (extra {extra})"
                )
            )
        else:
            findings.append(Finding(library, OK, f"version {installed_version}"))
    return findings


def _diagnose_clock() -> Finding:
    before = perf_counter_ns()
    time.sleep(0.01)
    elapsed_ms = (perf_counter_ns() - before) / 1e6
    if not 9 <= elapsed_ms <= 2_000:
        return Finding(
            "clock",
            FAIL,
            f"a 10 ms sleep took {elapsed_ms:.1f} ms on the monotonic clock; leases would be "
            "unreliable",
        )
    if time.gmtime().tm_year < 2024:
        return Finding(
            "clock",
            WARN,
            f"the date is {time.strftime('%Y-%m-%d', time.gmtime())}; new IDs derive from it",
        )
    return Finding("clock", OK, f"monotonic; a 10 ms sleep took {elapsed_ms:.1f} ms")


def free_disk_bytes(path: Path) -> int:
    """Return the space available on the file system that holds, or will hold, `path`.

    Raises OSError.
    """
    while not path.exists() and path != path.parent:
        path = path.parent
    stats = os.statvfs(path)
    return stats.f_bavail * stats.f_frsize


def _diagnose_shared_memory() -> Finding:
    try:
        free = free_disk_bytes(Path("/dev/shm"))
    except OSError as error:
        return Finding("shm", WARN, f"/dev/shm can't be used: {error.strerror}")
    return Finding(
        "shm", OK if free >= 2**26 else WARN, f"{format_rounded_size(free)} free in /dev/shm"
    )


def _diagnose_metadata_store(settings: Settings) -> Finding:
    from pinfold.backends.metadata.ceiling import CeilingStore
    from pinfold.backends.metadata.lmdb import LmdbStore

    directory_settings = settings.directory
    try:
        with open_local_store(settings) as store:
            tables = (
                store if directory_settings.store != "memory" else CeilingStore(store, on_error=str)
            ).load()
            if isinstance(store, LmdbStore) and store.is_copy:
                message = (
                    f"{directory_settings.data} is a copy and may be out of date: run `pinfold "
                    "restore` before starting the directory"
                )
                return Finding("store", FAIL, message)
            records = (
                f"{len(tables['groups'])} groups"
                if directory_settings.store != "memory"
                else "in-memory metadata"
            )
            return Finding(
                "store",
                OK,
                f"{directory_settings.data} has store {store.identity.store_id}, term "
                f"{store.term}, {records}",
            )
    except StoreMissing as error:
        return Finding("store", WARN, f"{error}; starting a directory here creates one")
    except (StoreError, ConfigError) as error:
        return Finding("store", FAIL, str(error))


def _diagnose_etcd(settings: Settings, running: set[str]) -> list[Finding]:
    """Check each etcd endpoint and the store, and add the directories' addresses to `running`."""
    findings = []
    working = None
    with ExitStack() as stack:
        for endpoint in settings.etcd.endpoints:
            try:
                etcd = connect_etcd(
                    evolve(settings, etcd=evolve(settings.etcd, endpoints=(endpoint,)))
                )
                stack.enter_context(closing(etcd)).retry_period_s = 0.5
                etcd.read_prefix_snapshot(b"c/id")
                findings.append(_diagnose_etcd_quota(etcd, settings.etcd.quota_bytes))
                working = etcd
            except (WorldError, ConfigError) as error:
                findings.append(Finding("etcd", FAIL, str(error)))
        return findings + (_diagnose_etcd_store(settings, working, running) if working else [])


def _diagnose_etcd_quota(etcd: EtcdClient, default_quota: int) -> Finding:
    try:
        status = etcd.call_with_retry("Status")
    except StoreDenied:
        return Finding("etcd", WARN, f"{etcd.name}: etcd {ETCD_DENIALS['status']}")
    used = status.size / (status.quota or default_quota)
    verdict = FAIL if status.errors else WARN if used > 0.8 else OK
    summary = f"{etcd.name}: version {status.version}, at {used:.0%} of its quota"
    return Finding("etcd", verdict, "; ".join([summary, *status.errors]))


def _diagnose_etcd_store(settings: Settings, etcd: EtcdClient, running: set[str]) -> list[Finding]:
    from pinfold.backends.metadata.election import Election
    from pinfold.backends.metadata.etcd_compaction import Compactor, is_compacted

    findings = []
    compactor = Compactor(etcd, float("inf"))
    election = Election(etcd, "", 4)
    try:
        compactor.step()
        if compactor.is_denied:
            verdict = WARN if is_compacted(etcd, 1) else FAIL
            findings.append(Finding("etcd", verdict, f"etcd {ETCD_DENIALS['compaction']}"))
        election.read_members()
        running.update(f"tcp://{name}" for name in election.addresses)
        with open_etcd_store(settings, etcd, create=False) as store:
            summary = f"{etcd.name} has store {store.identity.store_id}, term {store.term}"
        return [*findings, Finding("store", OK, summary)]
    except StoreError as error:
        verdict = WARN if isinstance(error, StoreMissing) else FAIL
        return [*findings, Finding("store", verdict, str(error))]


def _diagnose_backups(settings: Settings, folder: Path) -> Finding:
    """Report on the newest metadata backup in `folder`."""
    if settings.directory.store == "memory":
        return Finding(
            "backup", OK, "none is needed: each start rebuilds the metadata from nodes and stores"
        )
    from pinfold.backends.metadata.lmdb_folder import DATA_NAME

    if _is_hung(lambda: [os.stat(each) for each in folder.iterdir()]):
        return Finding("backup", WARN, f"not checked: a folder in {folder} does not respond")
    copies = (
        [folder, *folder.iterdir(), *settings.directory.data.glob("before-*")]
        if folder.is_dir()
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
            "backup",
            OK,
            f"none found in {folder}; `pinfold restore --from-nodes` works without one",
        )
    newest = files[-1].parent
    hours = (wall_time() - files[-1].stat().st_mtime) / 3_600
    try:
        with open_lmdb_store(settings, newest) as store:
            tables = store.load()
    except StoreError as error:
        return Finding("backup", WARN, f"the newest of {len(files)} can't be used: {error}")
    revision = tables[META][META].revision
    groups = len(tables["groups"])
    details = f"{newest}, {hours:.1f} hours old, at revision {revision}, with {groups} groups"
    return Finding("backup", OK, f"{len(files)} in {folder}; the newest is {details}")


def _diagnose_shared_store(subject: str, store: StoreSettings) -> Finding:
    if store.compression != "none" and not find_spec("zstandard"):
        return Finding(
            subject, FAIL, "compressed stores need zstandard: pip install '.[zstd]' in a clone"
        )
    if isinstance(store.path, str):
        return _diagnose_bucket(subject, store.path)
    if finding := _diagnose_hung_folder(subject, store.path):
        return finding
    if not store.path.is_dir():
        return Finding(
            subject,
            FAIL,
            f"{store.path} is not a folder; create it on storage that all nodes share",
        )
    if not os.access(store.path, os.R_OK | os.W_OK | os.X_OK):
        return Finding(subject, FAIL, f"{store.path} can't be read and written by this user")
    free = free_disk_bytes(store.path)
    capacity = format_size(store.capacity_bytes)
    return Finding(
        subject,
        OK if _has_space(store.path, free, store.capacity_bytes) else WARN,
        f"{store.path} has {format_rounded_size(free)} free; up to {capacity} may be stored there",
    )


def _diagnose_bucket(subject: str, url: str) -> Finding:
    try:
        mark = open_shared_store(url).check(10, write=True)
    except WorldError as error:
        return Finding(subject, FAIL, str(error))
    return Finding(
        subject,
        OK,
        f"{url} is readable and writable, and "
        + (f"marked {mark!r}" if mark else "not marked yet"),
    )


def _diagnose_memory(settings: Settings) -> Finding:
    if problem := describe_memory_overcommit(settings.node.dram_bytes):
        return Finding("memory", FAIL, problem)
    try:
        fields = dict(line.split()[:2] for line in MEMINFO.read_text("ascii").splitlines())
        free = int(fields["MemAvailable:"]) * 1024
        shared = int(fields.get("Shmem:", 0)) * 1024
    except (OSError, KeyError, ValueError):
        return Finding("memory", WARN, "cannot read the available memory from /proc/meminfo")
    needed = settings.node.dram_bytes
    verdict = OK if free + shared > needed else FAIL  # a running node's tier is shared memory
    return Finding(
        "memory",
        verdict,
        f"{format_rounded_size(free)} of memory is free and {format_rounded_size(shared)} is "
        f"shared; a node's DRAM tier needs {format_size(needed)}",
    )


def _diagnose_disk(settings: Settings) -> Finding:
    if finding := _diagnose_hung_folder("disk", settings.node.data):
        return finding
    try:
        free = free_disk_bytes(settings.node.data.absolute())
    except OSError as error:
        return Finding("disk", FAIL, f"{settings.node.data} can't be used: {error.strerror}")
    needed = settings.node.ssd_bytes
    if needed and (finding := _diagnose_ssd_folder(settings.node.data / "ssd")):
        return finding
    verdict = OK if _has_space(settings.node.data / "ssd", free, needed) else WARN
    message = (
        f"{format_rounded_size(free)} is free for {settings.node.data}; the SSD tier may use "
        f"{format_size(needed)}"
    )
    return Finding("disk", verdict, message)


def _diagnose_ssd_folder(folder: Path) -> Finding | None:
    """Check an existing SSD tier without writing to it. This user need not be the node's."""
    with suppress(OSError):
        if os.statvfs(folder).f_flag & os.ST_RDONLY:
            return Finding("disk", FAIL, f"{folder} is on a read-only file system")
        if not (folder / MARK_NAME).exists() and any(folder.glob("*.blocks*")):
            return Finding("disk", WARN, f"{folder} has copies, but no ownership marker")
    return None


def _diagnose_data_path(settings: Settings, host: HostRoles, timeout_ms: int) -> list[Finding]:
    """Report how an engine that ran here would reach the nodes."""
    from pinfold.cli.doctor.data_path import probe_data_path

    key = host.client_keys.get(settings.node.tenant) or next(iter(host.client_keys.values()), "")
    path = probe_data_path(settings.client.endpoints, key or host.key, timeout_ms)
    if path is None:
        return []
    message = path.description
    if not key and read_role(host.key) == ADMIN:
        message += ". This is for the admin key: an engine's key also needs node.tenant"
    # A host with other keys need not run engines.
    is_lost = bool(path.socket_error) and host.kinds == (CLIENT,)
    return [Finding("data path", OK if path.is_shared else FAIL if is_lost else WARN, message)]


@click.command("doctor")
@click.option(
    "--backups",
    type=click.Path(path_type=Path),
    help="Folder of backups.  [default: next to directory.data]",
)
@pass_cli
def run_doctor_command(cli: CliContext, backups: Path | None) -> int:
    """Diagnose the host, configuration and cluster.

    Prints one line per check. Exits with 1 if any check fails.
    """
    timeout_ms = 1_000
    # Ignore a configuration error here, because `run_diagnostics` reports it.
    with suppress(ConfigError):
        timeout_ms = cli.config.explicit_values.get("client.timeout", timeout_ms)
    findings = run_diagnostics(lambda: cli.config, timeout_ms, backups, cli.load_config)
    failed = sum(1 for finding in findings if finding.verdict == FAIL)
    cli.print_result(
        {"failed": failed, "findings": findings},
        lambda: [
            f"{finding.verdict:4}  {finding.what:14}  {finding.sentence}" for finding in findings
        ],
    )
    return 1 if failed else 0


@click.group("config")
def config_command_group() -> None:
    """Inspect the configuration."""


@config_command_group.command("show")
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@pass_cli
def run_config_show_command(cli: CliContext, origin: bool) -> None:
    """Print the effective settings as TOML.

    The output can be passed to --config.
    """
    entries = cli.config.list_settings()
    document = [
        {"key": entry.key, "value": entry.value} | ({"origin": entry.origin} if origin else {})
        for entry in entries
    ]
    cli.print_result(document, lambda: _format_config(cli, origin))


def _format_config(cli: CliContext, origin: bool) -> list[str]:
    """Format the settings as TOML. With `origin`, add each value's origin as a comment."""
    config = cli.config
    lines = []
    section = ""
    for line in config.to_toml(only_set=False).splitlines():
        if line.startswith("["):
            section = line.strip("[]").replace('"', "")
        name, equals, _ = line.partition(" = ")
        annotated = (
            f"{line:<48} # {config.origins[f'{section}.{name}']}" if origin and equals else line
        )
        lines.append(annotated)
    return lines


COMMANDS = (run_doctor_command, config_command_group)
