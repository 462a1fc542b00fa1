"""Which settings of an engine belong to its model identity: all that are not known to be neutral.

A setting is neutral if the KV computed with one value is valid with any other: it has the same
format, and the same values up to rounding. Each adapter has a TOML file with groups of settings:

    [[neutral]]
    reason = "Memory sizes."
    cache_config = "num_gpu_blocks gpu_memory_utilization"

This classifies `cache_config.num_gpu_blocks` and `cache_config.gpu_memory_utilization`. A group
under `[[relevant]]` may have `only_with = "TRAIT"`, and is then neutral for engines without that
trait. Names are never patterns, which would also match the settings of a newer engine.

A `[[family]]` names the models whose KV depends on settings that are neutral for all others. See
`Family` for its entries.
"""

from __future__ import annotations

import tomllib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from attrs import frozen

from pinfold.engines.identity.model import hash_json_value, to_plain_data
from pinfold.engines.versions import require_attributes


@frozen
class Family:
    """Models that read neutral settings. An entry with several names separates them by spaces."""

    reason: str
    settings: str
    files: str
    """The engine's source files that read `settings`."""
    module: str
    """The name of a class. A model belongs to the family if it contains a module of that class."""
    values: str
    """What the identity includes: attributes of `module`, or of the engine's `model_config`."""

    def describe(self, module: Any, model_config: Any) -> str:
        sources = SimpleNamespace(module=module, model_config=model_config)
        require_attributes("this engine", sources, *self.values.split())
        described = []
        for path in self.values.split():
            value = attrgetter(path)(sources)
            if hasattr(value, "tolist"):  # the text of a tensor omits most of it
                value = hash_json_value(value.tolist())
            described.append(f"{path}={value}")
        return " ".join(described)


class Classification:
    """The settings of one engine, in all of its supported versions."""

    def __init__(self, file: Path) -> None:
        table = tomllib.loads(file.read_text(encoding="utf-8"))
        self.families = [Family(**entry) for entry in table.get("family", ())]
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

    def describe_families(self, models: Iterable[Any], model_config: Any) -> dict[str, list[str]]:
        """Return the distinct values of each family that these loaded models belong to."""
        values = defaultdict[str, set[str]](set)
        for model in models:
            for module in model.modules():
                classes = {kind.__name__ for kind in type(module).__mro__}
                for family in self.families:
                    if family.module in classes:
                        values[family.module].add(family.describe(module, model_config))
        return {name: sorted(distinct) for name, distinct in values.items()}
