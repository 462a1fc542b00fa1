"""Server commands: `directory` and `node` run one process, and `up` runs a whole local cluster."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from attrs import define, evolve, field

from pinfold.cli.common import ETCD, NODES, F, Given, pass_given, sets, shared
from pinfold.processes.serving import ProcessHost, guarded
from pinfold.settings.memory import why_too_large
from pinfold.settings.sources import ConfigError

if TYPE_CHECKING:
    from pinfold.processes.cells import LocalCells
    from pinfold.processes.cluster import LocalCluster

AGAIN_S: Final = 1.0
"""The delay before restarting a process that exited unexpectedly. It doubles each time."""
AGAIN_MAX: Final = 5
"""The maximum number of consecutive restarts of one process."""
LASTING_S: Final = 60.0
"""A process that has run this long is no longer considered to be crash-looping."""

STORE = sets(
    "stores",
    "--store",
    metavar="NAME=PATH[,CAPACITY][,zstd]",
    multiple=True,
    help="A shared store: a folder that all nodes can access, or s3://BUCKET/PREFIX.",
)
METADATA = sets("directory.store", "--metadata", metavar="lmdb|memory")


def _process_options(command: F) -> F:
    ready = click.option(
        "--ready-file",
        default="",
        metavar="FILE",
        help="Also write the readiness line to this file.",
    )
    parent = click.option(
        "--parent-fd", default=-1, hidden=True, help="Exit when this pipe is closed."
    )
    return STORE(ready(parent(command)))


@click.command()
@sets("directory.bind", "--bind")
@sets("directory.advertise", "--advertise")
@sets("directory.metrics", "--metrics", metavar="HOST:PORT")
@sets("directory.data", "--data", metavar="FOLDER")
@METADATA
@ETCD
@sets("directory.shard", "--shard", metavar="N")
@sets("directory.shards", "--shards", metavar="N")
@_process_options
@shared
@pass_given
def directory(given: Given, ready_file: str, parent_fd: int) -> int:
    """Run a directory (metadata server).

    Serves until SIGTERM or Ctrl-C. Prints one JSON line when it is ready. With --etcd it is a
    standby until elected.
    """
    from pinfold.processes.directory import main

    log = given.log("directory")
    return guarded(
        log, lambda: main(given.config.settings, log, ready_file=ready_file, parent_fd=parent_fd)
    )


@click.command()
@sets("node.name", "--name")
@sets("node.bind", "--bind")
@sets("node.advertise", "--advertise")
@sets("node.metrics", "--metrics", metavar="HOST:PORT")
@sets("node.standbys", "--standbys", metavar="ADDRESS,...")
@sets("node.data", "--data", metavar="FOLDER")
@sets("node.dram", "--dram", metavar="SIZE")
@sets("node.ssd", "--ssd", metavar="SIZE")
@_process_options
@shared
@pass_given
def node(given: Given, ready_file: str, parent_fd: int) -> int:
    """Run a storage node.

    Serves until SIGTERM or Ctrl-C. Prints one JSON line once it has registered with the directory.
    """
    from pinfold.processes.node import main

    if not given.config.settings.node.name:
        raise ConfigError(
            "a node needs a name that is unique in the cluster: pass --name NAME, or set node.name"
        )
    log = given.log("node")
    return guarded(
        log, lambda: main(given.config.settings, log, ready_file=ready_file, parent_fd=parent_fd)
    )


@click.command()
@NODES
@click.option(
    "--cells",
    type=click.IntRange(1, 16),
    help="Run this many independent cells, each with --nodes nodes.",
)
@click.option(
    "--data", type=click.Path(path_type=Path), help="Data folder.  [default: a temporary folder]"
)
@sets("directory.bind", "--bind", help="The directory's endpoint; a free port by default.")
@sets(
    "directory.metrics",
    "--metrics",
    metavar="HOST:PORT",
    help="Address for the cluster's /metrics, /livez and /readyz.",
)
@METADATA
@sets("node.dram", "--dram", metavar="SIZE")
@sets("node.ssd", "--ssd", metavar="SIZE")
@STORE
@click.option(
    "--directories",
    type=click.IntRange(1, 9),
    default=1,
    help="Directories to run: a leader and its standbys.",
)
@sets(
    "etcd.endpoints",
    "--etcd",
    metavar="local|URL,...",
    help="Keep the metadata in etcd. `local` starts the etcd on PATH.",
)
@click.option(
    "--keys", is_flag=True, help="Enable authentication and create an access key for each process."
)
@click.option("--parent-fd", default=-1, hidden=True)
@shared
@pass_given
def up(
    given: Given,
    nodes: tuple[str, ...],
    data: Path | None,
    keys: bool,
    parent_fd: int,
    directories: int,
    cells: int | None,
) -> int:
    """Run a local cluster.

    Starts a directory, nodes and a shared store, and runs until Ctrl-C. Processes that exit are
    restarted.
    """
    from pinfold.processes.cells import LocalCells
    from pinfold.processes.cluster import ClusterOptions, LocalCluster

    config = given.config
    if why := why_too_large(config.settings.node.dram_bytes, len(nodes) * (cells or 1)):
        raise click.UsageError(why)
    if config.settings.directory.shards > 1:
        raise click.UsageError(
            "nodes cannot be shared between shards: pass --cells N instead of directory.shards"
        )
    if data and (data / ("directory" if cells else "c1/directory")).exists():
        raise click.UsageError(
            f"{data} was created {'without' if cells else 'with'} --cells: do the same, or change "
            "--data"
        )
    log = given.log("up")
    chosen = config.origins["directory.bind"] != "default"
    options = ClusterOptions(
        nodes=nodes, data=data, endpoint=config.settings.directory.bind if chosen else "", keys=keys
    )
    options = evolve(
        options,
        directories=directories,
        etcd_members=int(config.settings.etcd.endpoints == ("local",)),
    )
    with ProcessHost(parent_fd) as ending:
        cluster = LocalCells(cells, options, config) if cells else LocalCluster(options, config)
        with ExitStack() as stack:
            url = ""
            if config.settings.directory.metrics:
                from pinfold.metrics.endpoint import Page

                url = stack.enter_context(
                    Page(config.settings.directory.metrics, cluster.figures)
                ).url
            stack.enter_context(cluster)
            parts = cluster.cells if isinstance(cluster, LocalCells) else {"": cluster}
            document = _document(cluster, parts) | {"metrics": url}
            given.data(document, lambda: _lines(document))
            log.info("serving", peer=cluster.endpoint, data=str(cluster.data))
            code = _stay(
                [
                    Keeper(one, (log.bind(cell=name) if name else log).error)
                    for name, one in parts.items()
                ],
                ending,
            )
        if code == 0:
            log.info("stopping", reason=ending.reason)
        return code


def _document(cluster: LocalCluster | LocalCells, parts: dict[str, LocalCluster]) -> dict[str, Any]:
    def members(kind: str) -> dict[str, Any]:
        found = {
            f"{cell}/{name}".lstrip("/"): one
            for cell, part in parts.items()
            for name, one in getattr(part, kind).items()
        }
        return {
            name: {"pid": member.pid, "endpoint": member.endpoint} for name, member in found.items()
        }

    return {
        "ready": "cluster",
        "endpoint": cluster.endpoint,
        "config": str(cluster.config_file),
        "data": str(cluster.data),
        "keys": str(cluster.keys_folder) if cluster.options.keys else "",
        "directory": next(iter(members("directories").values())),
        "directories": members("directories"),
        "nodes": members("nodes"),
    }


def _lines(document: dict[str, Any]) -> list[str]:
    return [
        f"directory  {document['endpoint']}",
        *(f"{name:9}  {node['endpoint']}" for name, node in document["nodes"].items()),
        f"use it     pinfold {_how(document)} status",
        f"config     {document['config']}",
        *([f"metrics    {document['metrics']}/metrics"] if document["metrics"] else []),
        *(
            [f"new keys   pinfold keys new {document['keys']} --role client:TENANT"]
            if document["keys"]
            else []
        ),
    ]


def _how(document: dict[str, Any]) -> str:
    return (
        f"--config {document['config']}"
        if document["keys"]
        else f"--endpoints {document['endpoint']}"
    )


@define
class _Life:
    began_s: float = float("-inf")
    ends: int = 0
    """The number of consecutive exits without a run of `STABLE_S` between them."""
    again_s: float | None = None


@define
class Keeper:
    """A supervisor that restarts a cluster's crashed processes.

    Each unexpected exit is reported to `log_error`.
    """

    cluster: LocalCluster
    tell: Callable[..., None]
    _lives: dict[str, _Life] = field(factory=dict)

    def look(self, now_s: float) -> bool:
        """Restart the exited processes whose delay has passed. Call this periodically.

        Return False if a process has exited too often.
        """
        for member in self.cluster.ended():
            life = self._lives.setdefault(member.name, _Life())
            if life.again_s is None:
                life.ends = life.ends + 1 if now_s - life.began_s < LASTING_S else 1
                pause_s = AGAIN_S * 2 ** (life.ends - 1)
                life.again_s = now_s + pause_s
                said = {
                    "node": member.name,
                    "exit_code": member.exit_code,
                    "log": member.last_words(),
                }
                if life.ends > AGAIN_MAX:
                    self.tell("a cluster process keeps exiting", **said)
                    return False
                self.tell("a cluster process exited; restarting it", **said, pause_s=pause_s)
            elif now_s >= life.again_s:
                self.cluster.start_again(member.name)
                life.began_s, life.again_s = now_s, None
        return True


def _stay(keepers: list[Keeper], ending: ProcessHost) -> int:
    """Supervise the processes until asked to stop (return 0) or one keeps exiting (return 1)."""
    while not ending.reason:
        readable, _, _ = select.select(ending.fds, (), (), 0.5)
        ending.look(tuple(readable))
        if not all(keeper.look(time.monotonic()) for keeper in keepers):
            return 1
    return 0


COMMANDS = (up, directory, node)
