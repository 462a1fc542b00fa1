"""Print the public interfaces of the pinfold on `PYTHONPATH` as JSON, in any release from 0.2 on.

    python -P interfaces.py [NAME...]

The default Python names are those that its docs and examples offer. The output has these names, and
a map from each interface to its parameters, if it has any.
"""

import inspect
import json
import re
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name

import click
import yaml

import pinfold
from pinfold.cli.root import root

OWN_TREE = Path(pinfold.__file__).parents[1]
PUBLIC_MODULES = (
    *("pinfold", "pinfold.embedded", "pinfold.testing", "pinfold.engines.chunks"),
    *(f"pinfold.core.{name}" for name in ("answers", "commands", "errors", "ids")),
    *(f"pinfold.backends.{name}" for name in ("base", "metadata.lmdb", "metadata.memory")),
    *(f"pinfold.backends.{name}" for name in ("tier", "tiers.dram", "tiers.ssd", "tiers.remote")),
)
"""Their classes and exports are public in release 0.11, whether or not its reference lists them."""


def list_public_names():
    pages = [OWN_TREE / "README.md", *OWN_TREE.glob("docs/**/*.md")]
    text = "\n".join(file.read_text() for file in (*pages, *OWN_TREE.glob("examples/**/*.py")))
    for module, names in re.findall(r"from (pinfold[\w.]*) import (\([^)]+|[\w, ]+)", text):
        yield from (f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", names))
    for path in (*PUBLIC_MODULES, *re.findall(r"(?m)^::: (\S+)", text)):
        yield path
        if inspect.ismodule(module := resolve_name(path)):
            yield from (f"{path}.{name}" for name in getattr(module, "__all__", ()))
            for name, value in inspect.getmembers(module, inspect.isclass):
                if name[0] != "_" and value.__module__.startswith(module.__name__):
                    yield f"{path}.{name}"


def describe_parameters(value):
    """Return the name and kind of each parameter, and whether a caller may omit it."""
    with suppress(TypeError, ValueError):
        return [
            (each.name, each.kind.name, each.default is not each.empty or "VAR" in each.kind.name)
            for each in inspect.signature(value).parameters.values()
        ]


def describe_python_name(path):
    module, _, name = path.rpartition(".")
    try:
        value = getattr(__import__(module, fromlist=[name]), name) if module else pinfold
    except (ImportError, AttributeError):
        return
    yield path, describe_parameters(value)
    if inspect.isclass(value):
        for member in dir(value):
            if member[0] != "_":
                yield f"{path}.{member}", describe_parameters(getattr(value, member, None))


def list_commands_and_flags(command, line):
    yield line
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            for flag in (*option.opts, *option.secondary_opts):
                yield f"{line} {flag}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from list_commands_and_flags(command.get_command(context, name), f"{line} {name}")


def list_paths(value, path):
    """Yield the path of each field in a JSON or YAML document."""
    yield path
    if isinstance(value, dict):
        for name, each in value.items():
            yield from list_paths(each, f"{path}.{name}")
    elif isinstance(value, list):
        for each in value:
            yield from list_paths(each, path)


def list_other_interfaces():
    yield from list_commands_and_flags(root, "command pinfold")
    show = [sys.executable, "-P", "-m", "pinfold", "config", "show", "--json"]
    yield from (f"setting {row['key']}" for row in json.loads(subprocess.check_output(show)))
    project = tomllib.loads((OWN_TREE / "pyproject.toml").read_text())["project"]
    yield from (f"extra {name}" for name in project["optional-dependencies"])
    for page in OWN_TREE.glob("docs/reference/metrics.md"):
        yield from (f"metric {name}" for name in re.findall(r"`(pinfold_\w+)`", page.read_text()))
    for values in OWN_TREE.glob("deploy/helm/values.yaml"):
        yield from list_paths(yaml.safe_load(values.read_text()), "chart")


if __name__ == "__main__":
    paths = sys.argv[1:] or sorted(set(list_public_names()))
    interfaces = dict.fromkeys(list_other_interfaces())
    interfaces.update(entry for path in paths for entry in describe_python_name(path))
    print(json.dumps([paths, interfaces]))
