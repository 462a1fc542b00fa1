"""Translates the retired settings that a `pinfold.toml` of release 0.11 or earlier may have."""

from __future__ import annotations

from typing import Any, Final

from pinfold.settings.schema import normalize_name
from pinfold.settings.specs import SCHEMA
from pinfold.settings.units import parse_size_bytes

_SHARD_MAX: Final = 4_095


def migrate_settings_file(tables: dict[str, Any]) -> int:
    """Replace the retired settings in a file's tables, and return its `directory.shard`, or 0.

    Raises ValueError with a user-facing message.
    """
    client = _get_section(tables, "client")
    client.pop(_find_spelling(client, "optimistic_reads"), None)

    node = _get_section(tables, "node")
    group_blocks = _pop_count(node, "node", "group_slots")
    if group_blocks and _find_spelling(node, "group") not in node:
        blocks = _get_section(tables, "blocks")
        size = blocks.get(_find_spelling(blocks, "bytes"), SCHEMA["blocks"]["bytes"].default)
        node["group"] = f"{group_blocks * parse_size_bytes(str(size))}B"

    directory = _get_section(tables, "directory")
    placement = _find_spelling(directory, "placement")
    if directory.get(placement) == "cost":
        directory[placement] = "least_loaded"
    _pop_count(directory, "directory", "shards")
    shard = _pop_count(directory, "directory", "shard")
    if shard > _SHARD_MAX:
        raise ValueError(f"directory.shard must be at most {_SHARD_MAX}, got {shard}")
    return shard


def _find_spelling(table: dict[str, Any], name: str) -> str:
    return next((key for key in table if normalize_name(key) == name), name)


def _get_section(tables: dict[str, Any], name: str) -> dict[str, Any]:
    table = tables.get(_find_spelling(tables, name))
    return table if isinstance(table, dict) else {}


def _pop_count(table: dict[str, Any], section: str, name: str) -> int:
    value = table.pop(_find_spelling(table, name), 0)
    if not str(value).isdecimal():
        raise ValueError(f"{section}.{name} must be a whole number, got {value!r}")
    return int(value)
