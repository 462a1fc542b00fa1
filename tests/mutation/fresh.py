"""Import pinfold again with mutated sources, for mutants of code that runs at import."""

from __future__ import annotations

import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType

from tests.mutants.edits import ROOT

PYTEST = (
    "-q",
    "-p",
    "no:cacheprovider",
    "-p",
    "no:randomly",
    "-o",
    "timeout=0",
    "-W",
    "ignore:Module already imported",
)


class _MutantLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, text: str) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._text, self.path, "exec", dont_inherit=True)


class _MutantFinder(MetaPathFinder):
    """An import finder that substitutes the mutant's source for one module."""

    def __init__(self, name: str, path: Path, text: str) -> None:
        self._name = name
        self._path = str(path)
        self._text = text

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> ModuleSpec | None:
        if fullname != self._name:
            return None
        return spec_from_file_location(
            fullname, self._path, loader=_MutantLoader(fullname, self._path, self._text)
        )


def import_name_of(module: str) -> str:
    """Return a file's import name, such as `pinfold.core.ids` for `core/ids.py`."""
    return "pinfold." + module.removeprefix("pinfold/").removesuffix(".py").removesuffix(
        "/__init__"
    ).replace("/", ".")


def import_again_with_sources(sources: dict[str, str]) -> None:
    """Make the next import of pinfold a fresh one, with these sources in place of their files."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "pinfold"]:
        del sys.modules[name]
    for module, source in sources.items():
        sys.meta_path.insert(0, _MutantFinder(import_name_of(module), ROOT / module, source))
