"""Changes the settings in a `pinfold.toml`, and keeps its comments and layout."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any

from pinfold.settings.schema import normalize_name
from pinfold.settings.sources import format_toml
from pinfold.system.text_files import read_text


def format_edited_file(file: Path, values: Mapping[str, Any]) -> str:
    """Return a valid configuration file's text, edited to have exactly `values`, by their paths."""
    import tomlkit  # only a command that edits a file should need it

    document = tomlkit.parse(read_text(file))
    _edit_table(document, tomllib.loads(format_toml(values)))
    return tomlkit.dumps(document)


def _edit_table(table: MutableMapping[str, Any], wanted: Mapping[str, Any]) -> None:
    missing = dict(wanted)
    for spelling, present in list(table.items()):
        # The names of stores are not normalized.
        name = spelling if spelling in wanted else normalize_name(spelling)
        missing.pop(name, None)
        if isinstance(present, MutableMapping):
            _edit_table(present, wanted.get(name, {}))  # an empty section may have comments
        elif name not in wanted:
            del table[spelling]
        elif present != wanted[name]:
            table[spelling] = wanted[name]
    table.update(missing)
