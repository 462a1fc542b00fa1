"""The file format of worlds. Each world is one file, `specs/worlds/NAME.toml`.

    about = "The purpose of the world, in one sentence."
    kills = ["mutant", ...]           # mutants that this world must detect
    setup = ["create g at n1", ...]   # run in order, without faults, before the search

    [nodes.n1]                        # slots per tier; an SSD survives a crash of its node
    dram = 1
    [stores]                          # shared stores and their slots
    s1 = 2
    [groups.g]
    blocks = 1
    [clients]                         # one session and script each; see `scripted_client.py`
    a = ["create g at n1", "write g", "unpin g", "die"]
    [faults]                          # budgets; a fault that is not listed never occurs
    drop = 1

The search stops at `states_max` states, even if it is incomplete. A file sets this only if its
world needs more than the default.

The faults are:

- `drop`, `duplicate`: a message is lost or duplicated.
- `crash_node`, `crash_client`, `crash_directory`: a process crashes at any point. A directory can
  also crash between a commit and its outputs, or with the commit's outcome unknown.
- `expire`: a live client's session expires.
- `lapse`: a live node's lease expires.
- `early`: a deadline or retry timer fires while something is still in flight.
- `beat`: a node sends a heartbeat or inventory at an arbitrary moment. Those needed for repair use
  no budget, and are sent when nothing else is in flight.
- `fail`: storage I/O fails.
- `rot`: storage I/O reads or writes corrupt data.
- `depose`: a new directory takes over while the old one keeps sending.
"""

from __future__ import annotations

import tomllib
from difflib import get_close_matches
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from attrs import define

from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.ids import Tier

FAULTS: Final = (
    "drop",
    "duplicate",
    "crash_node",
    "crash_directory",
    "crash_client",
    "expire",
    "lapse",
    "early",
    "beat",
    "fail",
    "rot",
    "depose",
)

TIERS: Final = {"hbm": Tier.HBM, "dram": Tier.DRAM, "ssd": Tier.SSD}
BLOCK_BYTES: Final = 16
STATES_MAX: Final = 4_000_000

SHIPPED: Final = ("drain", "evict_recreate_one_slot", "reads", "remote_store", "tiers", "writing")
"""Worlds, one of each kind, that also run as NAME_shipped with default watermarks and backoff.

Other worlds evict only for a waiting request, and retry a failed operation immediately.
"""


class WorldFileError(WorldError):
    """A world file is invalid."""

    exit_code = 2


@define(frozen=True)
class NodeShape:
    """A node as declared in a world file. `tiers` holds `(tier, slots)`, fastest first."""

    name: str
    tiers: tuple[tuple[Tier, int], ...]
    high_percent: int
    low_percent: int


@define(frozen=True)
class GroupShape:
    name: str
    blocks: int
    parent: str


@define(frozen=True)
class WorldFile:
    """The parsed contents of a world file."""

    name: str
    about: str
    kills: tuple[str, ...]
    setup: tuple[str, ...]
    nodes: tuple[NodeShape, ...]
    stores: tuple[tuple[str, int], ...]
    groups: tuple[GroupShape, ...]
    clients: tuple[tuple[str, tuple[str, ...]], ...]
    faults: tuple[tuple[str, int], ...]
    pipelined: bool
    """Whether the directory batches commits, so that outputs wait during further steps."""
    repair: bool
    """Whether heartbeats, retries and deadlines fire without a fault when nothing is in flight.

    It is disabled only to demonstrate why they are needed.
    """
    spill: bool
    fetch_tries: int
    tier: str
    """`fast` (checked on every change) or `deep`."""
    restored: bool
    """Whether the metadata is lost after the setup, and restored without a backup."""
    restarts: bool
    """Whether a crashed node may restart. A crashed directory always does."""
    states_max: int
    quota: int = 0
    """The quota, in slots, of the tenant that owns all groups. 0 means unlimited."""
    shipped: bool = False

    def budget(self, fault: str) -> int:
        return dict(self.faults).get(fault, 0)


_WORDS: Final = {
    "about",
    "kills",
    "setup",
    "nodes",
    "stores",
    "groups",
    "clients",
    "faults",
    "pipelined",
    "repair",
    "spill",
    "fetch_tries",
    "tier",
    "restored",
    "restarts",
    "states_max",
    "quota",
}


def parse_world(name: str, text: str) -> WorldFile:
    """Parse the text of a world file. Raises `WorldFileError`."""
    try:
        data = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise WorldFileError(f"world {name}: {error}") from None
    faults = _table(name, data, "faults")
    unknown = sorted(set(data) - _WORDS)
    strange = sorted(set(faults) - set(FAULTS))
    if unknown or strange:
        raise WorldFileError(f"world {name}: unknown keys: {', '.join(unknown + strange)}")
    if not data.get("about") or not data.get("nodes") or not data.get("groups"):
        raise WorldFileError(f"world {name}: it needs `about`, nodes and groups")
    tier = data.get("tier", "fast")
    if tier not in ("fast", "deep"):
        raise WorldFileError(f"world {name}: tier must be fast or deep, not {tier!r}")
    groups: list[GroupShape] = []
    for group in _table(name, data, "groups"):
        groups.append(
            _group(name, group, _table(name, data["groups"], group), [one.name for one in groups])
        )
    return WorldFile(
        name=name,
        about=" ".join(str(data["about"]).split()),
        kills=_lines(name, data, "kills"),
        setup=_lines(name, data, "setup"),
        nodes=tuple(
            _node(name, node, _table(name, data["nodes"], node))
            for node in _table(name, data, "nodes")
        ),
        stores=tuple(
            (store, _number(name, data["stores"], store, 1))
            for store in _table(name, data, "stores")
        ),
        groups=tuple(groups),
        clients=tuple(
            (client, _lines(name, data["clients"], client))
            for client in _table(name, data, "clients")
        ),
        faults=tuple((fault, _number(name, faults, fault, 0)) for fault in FAULTS),
        pipelined=_switch(name, data, "pipelined", False),
        repair=_switch(name, data, "repair", True),
        spill=_switch(name, data, "spill", False),
        fetch_tries=_number(name, data, "fetch_tries", 1, 2),
        tier=tier,
        restored=_switch(name, data, "restored", False),
        restarts=_switch(name, data, "restarts", True),
        states_max=_number(name, data, "states_max", 1, STATES_MAX),
        quota=_number(name, data, "quota", 0),
    )


def _table(world: str, data: dict[str, Any], key: str) -> dict[str, Any]:
    value = data.get(key, {})
    if not isinstance(value, dict):
        raise WorldFileError(f"world {world}: {key} must be a table, not {value!r}")
    return value


def _number(world: str, data: dict[str, Any], key: str, least: int, default: int = 0) -> int:
    value = data.get(key, default)
    if type(value) is not int or value < least:
        raise WorldFileError(
            f"world {world}: {key} must be a whole number, {least} or more, not {value!r}"
        )
    return value


def _switch(world: str, data: dict[str, Any], key: str, default: bool) -> bool:
    value = data.get(key, default)
    if not isinstance(value, bool):
        raise WorldFileError(f"world {world}: {key} must be true or false, not {value!r}")
    return value


def _lines(world: str, data: dict[str, Any], key: str) -> tuple[str, ...]:
    value = data.get(key, [])
    if not isinstance(value, list) or not all(isinstance(one, str) for one in value):
        raise WorldFileError(f"world {world}: {key} must be a list of strings, not {value!r}")
    return tuple(value)


def _node(world: str, name: str, shape: dict[str, Any]) -> NodeShape:
    strange = sorted(set(shape) - set(TIERS) - {"high_percent", "low_percent"})
    tiers = tuple((TIERS[key], _number(world, shape, key, 1)) for key in shape if key in TIERS)
    if not tiers or strange:
        raise WorldFileError(
            f"world {world}: node {name} needs a tier; unknown keys: {', '.join(strange) or 'none'}"
        )
    high, low = (_number(world, shape, key, 1, 100) for key in ("high_percent", "low_percent"))
    return NodeShape(name, tiers, high, low)


def _group(world: str, name: str, shape: dict[str, Any], before: list[str]) -> GroupShape:
    strange = sorted(set(shape) - {"blocks", "parent"})
    parent = shape.get("parent", "")
    if strange:
        raise WorldFileError(f"world {world}: group {name} has unknown keys: {', '.join(strange)}")
    if parent and parent not in before:
        raise WorldFileError(
            f"world {world}: group {name} must be declared after its parent {parent!r}"
        )
    return GroupShape(name, _number(world, shape, "blocks", 1, 1), parent)


def worlds_folder() -> Path:
    """Return the folder `specs/worlds`, which the installed package also contains."""
    return Path(str(files("pinfold"))) / "worlds"


def load_world(name: str, folder: Path | None = None) -> WorldFile:
    """Load the world with this name.

    Raises `WorldFileError` if the world is unknown or its file cannot be read.
    """
    where = folder or worlds_folder()
    written = name.removesuffix("_shipped")
    path = where / f"{written}.toml"
    known = world_names(where)
    if name not in known:
        near = get_close_matches(name, known, 1, 0.5)
        hint = f"did you mean {near[0]!r}?" if near else f"{where} has {len(known)} others"
        raise WorldFileError(f"unknown world {name!r}; {hint}")
    try:
        text = path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise WorldFileError(f"world {name} can't be read: {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise WorldFileError(f"world {name} can't be read: {path} is not valid UTF-8") from None
    file = parse_world(name, text)
    return file if name == written else evolve(file, kills=(), shipped=True)


def world_names(folder: Path | None = None) -> list[str]:
    written = {path.stem for path in (folder or worlds_folder()).glob("*.toml")}
    return sorted([*written, *(f"{name}_shipped" for name in SHIPPED if name in written)])
