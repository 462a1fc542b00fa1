"""Changes the settings in a `pinfold.toml`, and keeps its comments, layout and line endings."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pinfold.settings.schema import normalize_name
from pinfold.settings.sources import ConfigError, format_toml
from pinfold.system.text_files import read_line_ending, read_text


def format_edited_file(file: Path, values: Mapping[str, Any]) -> str:
    """Return a valid configuration file's text, edited to have exactly `values`, by their paths."""
    import tomlkit  # only a command that edits a file should need it

    document = tomlkit.parse(read_text(file))
    wanted = tomllib.loads(format_toml(values))
    for key, _ in document.body:
        if key is not None and key.is_dotted() and normalize_name(key.key) == "stores":
            # A new `[stores.NAME]` would go below this key, and take the keys that follow it.
            wanted["stores"] = _make_inline_tables(wanted.get("stores", {}))
    _edit_table(document, wanted)
    text = tomlkit.dumps(document)
    # tomlkit writes invalid TOML for some layouts, such as a list whose lines start with commas.
    with suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(text) == document.unwrap():
            return text.replace("\n", read_line_ending(file))
    raise ConfigError(
        f"cannot edit {file} in its present layout: put each list on one line, and try again"
    )


def _make_inline_tables(tables: Mapping[str, Any]) -> dict[str, Any]:
    import tomlkit

    inline = {name: tomlkit.inline_table() for name in tables}
    for name, table in inline.items():
        table.update(tables[name])
    return inline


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
        elif isinstance(present, list):
            _edit_list(present, wanted[name])
        elif present != wanted[name]:
            table[spelling] = wanted[name]
    _add_settings(table, missing)


def _edit_list(items: list[str], wanted: list[str]) -> None:
    """Change a list in place, because its items may have comments."""
    for position in reversed(range(len(items))):
        if items[position] not in wanted:
            del items[position]
    for position, item in enumerate(wanted):
        if items[position : position + 1] != [item]:
            items.insert(position, item)
    while len(items) > len(wanted):
        items.pop()


def _add_settings(table: MutableMapping[str, Any], settings: Mapping[str, Any]) -> None:
    """Add to a table above its last comments, which may introduce the next section."""
    from tomlkit.items import Table

    lines = table.value.body if isinstance(table, Table) else []
    last_comments = []
    while lines and lines[-1][0] is None:  # the line has no key
        last_comments.append(lines.pop())
    table.update(settings)
    lines.extend(reversed(last_comments))
