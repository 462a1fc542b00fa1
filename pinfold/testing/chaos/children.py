"""Gives the network agent to every Python process that the test process starts."""

from __future__ import annotations

import multiprocessing
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from pinfold.testing.chaos.agent import CLIENT, install_network_agent, write_sitecustomize


class InheritedAgent:
    """The agent for the children of this process, in the cluster whose rules are in `folder`.

    A new interpreter finds it through PYTHONPATH. A fork server may be older than the cluster, so
    `multiprocessing` also sends this object to each child, where loading it installs the agent.
    """

    def __init__(self, folder: Path) -> None:
        self._path = str(folder / "children")

    def export(self) -> None:
        write_sitecustomize(Path(self._path), install_in_child)
        self._prepend_path()
        _get_inherited_values()[self._path] = self

    def withdraw(self) -> None:
        _get_inherited_values().pop(self._path, None)
        if rest := self.remove_from(os.environ.pop("PYTHONPATH", "")):
            os.environ["PYTHONPATH"] = rest

    def remove_from(self, python_path: str) -> str:
        return os.pathsep.join(each for each in python_path.split(os.pathsep) if each != self._path)

    def _prepend_path(self) -> None:
        rest = self.remove_from(os.environ.get("PYTHONPATH", ""))
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (self._path, rest)))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._prepend_path()
        install_in_child(self._path)


def install_in_child(path: str) -> None:
    with suppress(FileNotFoundError):  # the cluster has stopped
        install_network_agent(Path(path).parent, CLIENT)


def _get_inherited_values() -> dict[str, Any]:
    """Return the values that `multiprocessing` copies to each new process."""
    values: dict[str, Any] = vars(multiprocessing.current_process())["_config"]
    return values
