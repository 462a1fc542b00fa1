"""Which settings of an engine belong to its model identity: all that are not known to be neutral.

A setting is neutral if the KV computed with one value is valid with any other: it has the same
format, and the same values up to rounding. Each adapter has a TOML file with groups of settings:

    [[neutral]]
    reason = "Memory sizes."
    cache_config = "num_gpu_blocks gpu_memory_utilization"

This classifies `cache_config.num_gpu_blocks` and `cache_config.gpu_memory_utilization`. A group
under `[[relevant]]` may have `only_with = "TRAIT"`, and is then neutral for engines without that
trait. Names are never patterns, which would also match the settings of a newer engine.
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from pinfold.engines.identity.model import hash_json_value, to_plain_data


class Classification:
    """The settings of one engine, in all of its supported versions."""

    def __init__(self, file: Path) -> None:
        table = tomllib.loads(file.read_text(encoding="utf-8"))
        self._neutral: set[str] = set()
        self._relevant: dict[str, str | None] = {}
        """The trait that each relevant setting needs, if any."""
        for group in table["neutral"]:
            self._neutral.update(self._list_new_names(group))
        for group in table["relevant"]:
            trait = group.pop("only_with", None)
            self._relevant |= dict.fromkeys(self._list_new_names(group), trait)

    def _list_new_names(self, group: dict[str, str]) -> Iterator[str]:
        for section in group.keys() - {"reason"}:
            for setting in group[section].split():
                name = f"{section}.{setting}"
                if name in self._neutral or name in self._relevant:
                    raise ValueError(f"pinfold: the setting {name} is classified twice")
                yield name

    def list_unclassified(self, names: Iterable[str]) -> list[str]:
        return sorted(set(names) - self._neutral - self._relevant.keys())

    def is_neutral(self, name: str) -> bool:
        """Return whether a setting is neutral for every engine."""
        return name in self._neutral

    def may_change_kv(self, name: str, traits: Collection[str] = ()) -> bool:
        """Return whether a setting belongs to the identity of an engine with these traits."""
        trait = self._relevant.get(name)
        return name not in self._neutral and (trait is None or trait in traits)

    def describe(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return settings as an identity part, which is logged.

        An unclassified value becomes a hash, because it may be a secret.
        """
        plain = {name: to_plain_data(value) for name, value in values.items()}
        hashes = {
            name: f"hash:{hash_json_value(plain[name])}" for name in self.list_unclassified(plain)
        }
        return plain | hashes
