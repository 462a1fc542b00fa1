"""The sdist and the wheel match the source tree, and work without any extra."""

import inspect
import os
import pkgutil
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile
from importlib import metadata
from pathlib import Path
from typing import NewType

import attr
import attrs
import pytest

import pinfold
from pinfold.cli import EXTRAS
from tests.support.embed_hosts import read_guide_programs

ROOT = Path(__file__).resolve().parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
BARE_ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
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
    tables = {str(path.relative_to(ROOT)) for path in (ROOT / "pinfold/engines").rglob("*.toml")}
    assert sorted(names) == sorted(installed_modules() | worlds | tables | {"pinfold/py.typed"})


@pytest.mark.processes
def test_chaos_example_passes_with_the_wheel(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    example = (ROOT / "docs" / "chaos.md").read_text().split("```python\n")[1].split("```")[0]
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


@pytest.fixture(name="bare_python", scope="module")
def bare_python_fixture(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of a new environment with the wheel and only its required dependencies."""
    folder = tmp_path_factory.mktemp("bare")
    venv.create(folder, symlinks=True)
    python = folder / "bin" / "python"
    install = ["--python", str(python), "install", "--no-index", "--no-deps", "--no-compile"]
    subprocess.run([sys.executable, "-m", "pip", *install, wheel], check=True, env=BARE_ENVIRONMENT)
    required = [re.split("[<>=]", line)[0] for line in PYPROJECT["project"]["dependencies"]]
    link_distributions(next(folder.glob("lib/*/site-packages")), *required)
    return python


def link_distributions(folder: Path, *names: str) -> None:
    """Make installed distributions importable from `folder`, without a download."""
    for distribution in map(metadata.distribution, names):
        for top in {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}:
            (folder / top).symlink_to(str(distribution.locate_file(top)))
        for line in distribution.requires or ():
            if ";" not in line:
                link_distributions(folder, re.split("[ <>=]", line)[0])


def run_program(python: Path, file: Path) -> str:
    run = subprocess.run(
        [python, file],
        cwd=file.parent,
        env=BARE_ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    return run.stdout


def test_guides_block_manager_is_formatted_and_imports_six_names(tmp_path: Path) -> None:
    programs = read_guide_programs()
    ruff = [sys.executable, "-m", "ruff", "format", "--config", ROOT / "pyproject.toml", "-"]
    formatted = subprocess.check_output(ruff, input=programs["manager.py"], text=True, cwd=tmp_path)
    assert formatted == programs["manager.py"]
    (names,) = re.findall(r"^(?:from|import) pinfold(.*)", formatted, re.MULTILINE)
    assert re.fullmatch(r"\.embed import \w+(, \w+){5}", names)
    assert "pinfold" not in programs["plumbing.py"]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", read_guide_programs())
def test_embedding_guide_runs_from_the_wheel(name: str, bare_python: Path, tmp_path: Path) -> None:
    """`manager.py` is the block manager, and `check_manager.py` runs the suite on it."""
    for file, program in read_guide_programs().items():
        (tmp_path / file).write_text(program)
    if "import torch" in read_guide_programs()[name]:
        pytest.importorskip("torch", reason="needs PyTorch")
        link_distributions(tmp_path, "torch", "numpy")
    run_program(bare_python, tmp_path / name)


@pytest.mark.slow
@pytest.mark.processes
def test_embedding_example_runs_from_the_wheel(bare_python: Path, tmp_path: Path) -> None:
    link_distributions(tmp_path, "numpy")
    assert run_program(bare_python, Path(shutil.copy(ROOT / "examples/embed.py", tmp_path))) == (
        "stored 4 chunks of 2 MiB on w1\n"
        "moved 3 chunks to w2, and pinned the first\n"
        "killed and restarted w1\n"
        "killed and restarted directory\n"
        "loaded 3 chunks; the last one was lost with w1\n"
        "the pin survived: evict was refused with Pinned\n"
        "unpinned and evicted\n"
    )


def list_reference_examples() -> set[str]:
    """Return the programs in the docstrings that the reference shows."""
    shown = [getattr(pinfold, name) for name in pinfold.__all__]
    for page in (ROOT / "docs" / "reference").glob("*.md"):
        names = re.findall(r"^::: (\S+)", page.read_text(), re.MULTILINE)
        shown += map(pkgutil.resolve_name, names)
    shown += [
        value
        for entry in shown
        if inspect.isclass(entry)
        for value in vars(entry).values()
        if inspect.isroutine(value)
    ]
    own = [each for each in shown if "pinfold" in getattr(inspect.getmodule(each), "__name__", "")]
    text = "\n\n".join(
        inspect.cleandoc(each.__doc__ or "") for each in own if not isinstance(each, NewType)
    )
    examples = set(re.findall(r"```python\n(.*?)```", text, re.DOTALL))
    prose = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    assert re.findall(r"\n\n {4}.*[(=].*", prose) == [], "make it a program in a `python` block"
    return examples


@pytest.mark.slow
def test_reference_examples_run_from_the_wheel(bare_python: Path, tmp_path: Path) -> None:
    link_distributions(tmp_path, "numpy", "lmdb", "xxhash", "pyzmq")  # for `LocalCache`
    examples = list_reference_examples()
    assert any("EmbeddedCluster" in example for example in examples)
    for example in examples:
        (tmp_path / "example.py").write_text(example)
        run_program(bare_python, tmp_path / "example.py")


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
    assert "pip install '.[server]' in a clone" in result.stderr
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


def test_chart_names_the_release() -> None:
    lines = (ROOT / "deploy/helm/Chart.yaml").read_text().splitlines()
    assert f"version: {pinfold.__version__}" in lines
    assert f'appVersion: "{pinfold.__version__}"' in lines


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
