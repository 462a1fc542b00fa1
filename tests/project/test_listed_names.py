"""The reference is the contract: it lists single names, and all that guides and examples use."""

import inspect
import re
from pathlib import Path
from pkgutil import resolve_name

import pinfold
from pinfold.core import orders, reports, requests
from pinfold.core.errors import REFUSALS

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"
GUIDES = [
    page.read_text(encoding="utf-8")
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))
    if page.parent != REFERENCE
]
EXAMPLES = [file.read_text(encoding="utf-8") for file in (ROOT / "examples").rglob("*.py")]
ENTRIES = [
    path
    for page in REFERENCE.glob("*.md")
    for path in re.findall(r"(?m)^::: (\S+)", page.read_text(encoding="utf-8"))
]
PUBLIC = {
    *ENTRIES,
    *(f"pinfold.{name}" for name in pinfold.__all__),
    "pinfold.__version__",
    "pinfold.engines.transformers.PrefixCache",  # python.md describes it from its source
}
NOT_PYTHON_NAMES = {
    "Read": "a message in the tour's trace",
    "Fetch": "a message in the tour's trace",
    "CopyDone": "a message in the tour's and the course's traces",
}


def is_module(path):
    """Engine adapters count as modules without an import, which would need their engines."""
    file = ROOT.joinpath(*path.split("."))
    return file.is_dir() or file.with_suffix(".py").is_file()


def list_used_paths(text):
    """Yield each name that a text imports, or takes from a module, with its module's path."""
    dotted = re.findall(r"(?<![\w./\"-])pinfold(?:\.\w+)+", text)
    for module, names in re.findall(r"from (pinfold[\w.]*) import (\([^)]+|[\w, ]+)", text):
        for name in re.findall(r"(?:^|[(,])\s*(\w+)", names):
            dotted.append(f"{module}.{name}")
            members = re.findall(rf"(?<![\w./]){name}\.(\w+)", text)
            dotted += [f"{module}.{name}.{member}" for member in members]
    for path in dotted:
        parts = path.split(".")
        prefixes = (".".join(parts[:length]) for length in range(2, len(parts) + 1))
        if name := next((each for each in prefixes if not is_module(each)), None):
            yield name


def exists(path):
    module, _, name = path.rpartition(".")
    return module != "pinfold" or hasattr(pinfold, name)  # or it is a file, such as pinfold.toml


def test_used_paths_are_found_in_each_form():
    text = """
        from pinfold.core.driver import (
            Driver,
            Outcome as Result,
        )
        from pinfold.core import commands
        commands.Pin(pinfold.Tier.HBM), `pinfold.core.ids.group_id`, `pinfold.core`
    """
    assert set(list_used_paths(text)) == {
        "pinfold.core.driver.Driver",
        "pinfold.core.driver.Outcome",
        "pinfold.core.commands.Pin",
        "pinfold.Tier",
        "pinfold.core.ids.group_id",
    }


def test_each_entry_is_one_existing_name():
    assert [path for path in ENTRIES if inspect.ismodule(resolve_name(path))] == []


def test_names_that_guides_and_examples_import_are_public():
    used = {path for text in (*GUIDES, *EXAMPLES) for path in list_used_paths(text)}
    assert {"pinfold.core.commands.OpenSession", "pinfold.embed.serve"} <= used
    assert sorted(filter(exists, used - PUBLIC)) == [], "add it to docs/listed_names.toml"


def test_classes_that_guides_name_are_public():
    folders = "pinfold", "core", "backends", "transport"
    source = "\n".join(
        file.read_text(encoding="utf-8")
        for folder in folders
        for file in (ROOT / folder).rglob("*.py")
        if "engines" not in file.parts  # an engine loads these by the names in its configuration
    )
    classes = set(re.findall(r"(?m)^class (\w+)", source))
    prose = re.sub(r"(?s)```.*?```", "", "\n".join(GUIDES))
    named = classes & set(re.findall(r"`(\w+)[`(.]", prose))
    public = {path.rpartition(".")[2] for path in PUBLIC} | REFUSALS.keys()
    assert "DirectoryProcess" in named
    assert named - public == NOT_PYTHON_NAMES.keys()


def test_messages_between_servers_are_not_listed():
    listed = [resolve_name(path) for path in ENTRIES]
    opaque = orders.__name__, reports.__name__
    assert [each for each in listed if getattr(each, "__module__", "") in opaque] == []
    assert requests.Read not in listed
