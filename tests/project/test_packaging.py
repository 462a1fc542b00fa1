"""The sdist and the wheel match the source tree, and a bare installation needs only attrs."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import attr
import attrs
import pytest

import pinfold
from pinfold.cli import EXTRAS

ROOT = Path(__file__).resolve().parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
LINKS = {path.name: os.readlink(path) for path in (ROOT / "pinfold").iterdir() if path.is_symlink()}


def installed_modules() -> set[str]:
    """Return the installed path of every module."""
    linked = {
        f"pinfold/{path.relative_to(ROOT).as_posix()}"
        for name in LINKS
        for path in (ROOT / name).rglob("*.py")
    }
    return linked | {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "pinfold").rglob("*.py")
        if path.resolve() == path
    }


def run_build_hook(hook: str, source: Path, out: Path) -> Path:
    """Run a setuptools build hook in `source`, offline, and return the file that it built."""
    out.mkdir()
    call = f"from setuptools.build_meta import {hook} as hook; hook({str(out)!r})"
    run = subprocess.run(
        [sys.executable, "-c", call],
        cwd=source,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    (artifact,) = out.iterdir()
    return artifact


@pytest.fixture(name="sdist", scope="module")
def sdist_fixture(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked sdist, built from a copy of the source tree.

    In that copy, symlinks are replaced by text files, as they are in a ZIP download.
    """
    tmp = tmp_path_factory.mktemp("packaging")
    tree = tmp / "tree"
    tree.mkdir()
    for file in ("pyproject.toml", "README.md", "LICENSE", "MANIFEST.in"):
        shutil.copy(ROOT / file, tree)
    (tree / "tests").mkdir()
    # Add a test file, to check that the sdist omits it. Setuptools would include it by default, but
    # without the helpers that it needs.
    shutil.copy(__file__, tree / "tests")
    for folder in ("pinfold", "specs", *LINKS):
        if folder != "worlds":
            shutil.copytree(
                ROOT / folder,
                tree / folder,
                symlinks=True,
                ignore=shutil.ignore_patterns("__pycache__"),
            )
    for name, target in LINKS.items():
        (tree / "pinfold" / name).unlink()
        (tree / "pinfold" / name).write_text(target)
    with tarfile.open(run_build_hook("build_sdist", tree, tmp / "sdist")) as archive:
        # `tarfile.data_filter` is absent before Python 3.11.4.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp / "unpacked")
    (unpacked,) = (tmp / "unpacked").iterdir()
    return unpacked


@pytest.fixture(name="wheel", scope="module")
def wheel_fixture(sdist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel built from the sdist, which is how most users get it."""
    return run_build_hook("build_wheel", sdist, tmp_path_factory.mktemp("packaging") / "wheel")


def test_package_symlinks_cover_source_folders_and_checker_configs() -> None:
    folders = {path.parent.name for path in ROOT.glob("*/__init__.py")} - {"pinfold"}
    assert {folder: f"../{folder}" for folder in folders} | {"worlds": "../specs/worlds"} == LINKS


def test_pyright_includes_each_symlinked_package() -> None:
    packages = sorted(f"pinfold/{name}" for name in LINKS if name != "worlds")
    assert sorted(PYPROJECT["tool"]["pyright"]["include"]) == ["pinfold", *packages]


def test_each_folder_of_modules_is_a_package() -> None:
    folders = {path.rpartition("/")[0] for path in installed_modules()}
    assert {f"{folder}/__init__.py" for folder in folders} - installed_modules() == set()


def test_pyproject_lists_every_package() -> None:
    packages = {path.rpartition("/")[0].replace("/", ".") for path in installed_modules()}
    assert set(PYPROJECT["tool"]["setuptools"]["packages"]) == packages | {"pinfold.worlds"}


def test_sdist_has_only_packages_and_build_files(sdist: Path) -> None:
    assert {path.name for path in sdist.iterdir() if path.is_dir()} == {
        "pinfold",
        "pinfold.egg-info",
        "specs",
        *LINKS,
    } - {"worlds"}


def test_wheel_has_each_module_once_and_nothing_else(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if ".dist-info/" not in name]
    worlds = {f"pinfold/worlds/{path.name}" for path in (ROOT / "specs/worlds").iterdir()}
    assert sorted(names) == sorted(installed_modules() | worlds | {"pinfold/py.typed"})


@pytest.mark.processes
def test_chaos_example_passes_with_the_wheel(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    example = (ROOT / "docs" / "chaos.md").read_text().split("```python\n")[1].split("```")[0]
    assert len(example.splitlines()) <= 15
    (tmp_path / "test_partition.py").write_text(example)
    command = [sys.executable, "-m", "pytest", "test_partition.py"]
    run = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )
    assert run.returncode == 0, run.stdout


def test_model_checker_runs_a_bundled_world_from_the_wheel(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    run = subprocess.run(
        [sys.executable, "-m", "pinfold", "check", "--world", "held_group", "--json"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert run.returncode == 0, run.stderr


def test_wheel_core_imports_with_only_attrs(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    for package in (attr, attrs):
        (tmp_path / package.__name__).symlink_to(Path(package.__file__).parent)
    core = sorted(path for path in installed_modules() if path.startswith("pinfold/core/"))
    names = [path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in core]
    code = "import sys\nsys.path.append(sys.argv[1])\nfor name in sys.argv[2:]: __import__(name)"
    run = subprocess.run(
        [sys.executable, "-I", "-S", "-c", code, str(tmp_path), *names],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert run.returncode == 0, run.stderr


def run_python(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        cwd=ROOT,
        check=False,
        env=os.environ | environment,
    )


@pytest.mark.parametrize("library", ["click", "zmq", "lmdb", "msgspec", "numpy"])
def test_missing_library_error_names_the_extra_to_install(library: str, tmp_path: Path) -> None:
    command = "node" if library == "numpy" else "directory"
    script = (
        f"import sys; sys.modules[{library!r}] = None\n"
        f"from pinfold.cli import main\nsys.exit(main([{command!r}, '--data', {str(tmp_path)!r}, "
        "'--bind', 'tcp://127.0.0.1:0']))"
    )
    result = run_python("-c", script)
    assert result.returncode == 2
    assert "pip install 'pinfold[server]'" in result.stderr
    assert library in result.stderr
    assert result.stderr.count("\n") == 1
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("command", "code", "expected"),
    [("--help", 0, "  doctor "), ("config show", 0, "[node]"), ("doctor", 1, "fail  lmdb")],
)
def test_help_config_and_doctor_commands_need_only_click(
    command: str, code: int, expected: str
) -> None:
    script = (
        f"import sys; sys.modules.update(dict.fromkeys({[*EXTRAS][1:]}))\n"
        f"from pinfold.cli import main\nsys.exit(main({command.split()}))"
    )
    result = run_python("-c", script)
    assert (result.returncode, result.stderr) == (code, "")
    assert expected in result.stdout


def test_package_version_matches_pyproject() -> None:
    assert pinfold.__version__ == PYPROJECT["project"]["version"]


def test_extras_are_documented_and_included_in_the_all_extra() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]

    def included_extras(name: str) -> set[str]:
        inner = {
            part
            for line in extras[name]
            for found in re.findall(r"^pinfold\[(.+)]$", line)
            for part in found.split(",")
        }
        return {name}.union(*map(included_extras, inner))

    # The `all` extra omits the systems that `make bench` compares with, the tools of `make docs`,
    # and torch, whose CUDA build takes gigabytes.
    assert included_extras("all") == set(extras) - {"bench", "docs", "torch", "transformers"}
    rows = set(
        re.findall(r"^\| `(\w+)` \|", (ROOT / "docs" / "install.md").read_text(), re.MULTILINE)
    )
    assert rows == set(extras) - {"all"}
