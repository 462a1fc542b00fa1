"""Shared test configuration: Hypothesis profiles, command-line options, suites and fixtures."""

import gc
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.database import DirectoryBasedExampleDatabase

from pinfold.processes import probe
from pinfold.verify.mutants import MUTANTS, planted
from tests.engines.patches import LOW_LOOKUP_THRESHOLDS
from tests.suites import EXTENDED, FIRST_TESTS, PRODUCT, SUITES, find_suite, is_listed_as_extended
from tests.support.launcher.own_process import OwnProcessPlugin
from tests.support.launcher.plugin import LauncherPlugin
from tests.support.server_warnings import ServerWarnings

ROOT = Path(__file__).resolve().parent.parent

# `ci` is the default everywhere. It draws the same examples on every run, so a failure reproduces
# on every host. `--hypothesis-profile=nightly` searches for new examples.
settings.register_profile(
    "ci",
    derandomize=True,
    max_examples=100,
    stateful_step_count=40,
    deadline=None,  # examples can be slow on a shared host
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],  # examples can be slow on a shared host
)
settings.register_profile(
    "nightly",
    parent=settings.get_profile("ci"),
    derandomize=False,
    max_examples=5_000,
    stateful_step_count=200,
    # Save failing examples, so that the next run tries them first.
    database=DirectoryBasedExampleDatabase(ROOT / ".hypothesis" / "examples"),
)
settings.load_profile("ci")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("pinfold")
    group.addoption(
        "--record", action="store_true", help="rewrite recorded results, such as tests/scenarios"
    )
    group.addoption(
        "--mutant",
        default="",
        metavar="NAME",
        help="replay the transcripts with this mutant from pinfold.verify.mutants",
    )
    group.addoption(
        "--require-traces",
        action="store_true",
        help="fail instead of skipping if the public traces are missing",
    )
    group.addoption("--slow", action="store_true", help="also run the tests marked `slow`")
    group.addoption(
        "--stall",
        action="store_true",
        help="suspend each test and its servers at random; leaves out tests/real_time.py",
    )
    group.addoption(
        "--suite",
        choices=SUITES,
        help="run only this suite (tests/suites.py), unless paths are given",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(ServerWarnings(), "server_warnings")
    config.pluginmanager.register(LauncherPlugin(stalls=config.getoption("--stall")), "launcher")
    config.pluginmanager.register(OwnProcessPlugin(), "own_process")
    # A test's own process inherits these variables from its worker.
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        # Otherwise another worker may take the port of a server that is restarting.
        number = int(worker.removeprefix("gw"))
        worker_count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        own_ports = probe.list_candidate_ports()[number::worker_count]
        probe.list_candidate_ports = lambda: own_ports


def get_selected_suite(config: pytest.Config) -> str | None:
    """Return the suite to run, or None to run everything that is collected."""
    return None if config.getoption("file_or_dir") else config.getoption("--suite")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the product suite the import of extended files, which takes seconds per worker."""
    if get_selected_suite(config) == PRODUCT and collection_path.is_file():
        if is_listed_as_extended(os.path.relpath(collection_path, ROOT)):
            return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--suite") or config.getoption("--stall"):
        items.sort(key=lambda item: not item.nodeid.startswith(FIRST_TESTS))
    suite = get_selected_suite(config)
    if suite is None:
        return
    by_suite: dict[str, list[pytest.Item]] = {name: [] for name in SUITES}
    for item in items:
        by_suite[find_suite(item)].append(item)
    items[:] = by_suite.pop(suite)
    config.hook.pytest_deselected(items=by_suite.popitem()[1])


def pytest_runtest_setup(item):
    if item.get_closest_marker("slow") and not item.config.getoption("--slow"):
        pytest.skip("slow: pass --slow")


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> Generator[None, int, int]:
    """Use more workers than there are cores, because many tests wait for timeouts."""
    cores = yield
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return cores
    return cores + (2 if get_selected_suite(config) == EXTENDED else 1)


def pytest_terminal_summary(terminalreporter, config):
    """Write the IDs of the skipped tests to a file in pytest's cache folder.

    CI reruns those tests after it has installed their dependencies.
    """
    if hasattr(config, "cache"):
        skipped = sorted({report.nodeid for report in terminalreporter.stats.get("skipped", [])})
        (config.cache.mkdir("pinfold") / "skipped").write_text(
            "".join(f"{test}\n" for test in skipped)
        )


@pytest.fixture(autouse=True)
def restore_switch_interval() -> Iterator[None]:
    """Nodes and engine adapters shorten it for the whole process, which changes how bytes move."""
    interval_s = sys.getswitchinterval()
    yield
    sys.setswitchinterval(interval_s)


@pytest.fixture(autouse=True)
def unfreeze_objects() -> Iterator[None]:
    """Servers and the mutant runner call `gc.freeze`, which hides objects from `get_referrers`.

    Hypothesis would then warn in a worker's first property test.
    """
    yield
    gc.unfreeze()


@pytest.fixture
def low_lookup_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in LOW_LOOKUP_THRESHOLDS.items():
        monkeypatch.setattr(name, value)


@pytest.fixture(params=["blocking", "asyncio"])
def connection_type(request: pytest.FixtureRequest) -> type:
    """Run a test on `Connection` and on `AsyncConnection`, both behind the blocking interface."""
    from tests.support.awaiting import AsyncioType, BlockingType

    return AsyncioType if request.param == "asyncio" else BlockingType


@pytest.fixture(name="record")
def should_rewrite_transcripts_fixture(request: pytest.FixtureRequest) -> bool:
    """Whether `--record` is set, which rewrites transcripts instead of comparing them."""
    return bool(request.config.getoption("--record"))


@pytest.fixture(name="mutant")
def injected_mutant_fixture(request: pytest.FixtureRequest) -> Iterator[str]:
    """Activate the mutant given by `--mutant` during the test. Yield its name, or "" if none."""
    name = str(request.config.getoption("--mutant"))
    if name and name not in MUTANTS:
        pytest.fail(f"there is no mutant {name!r}", pytrace=False)
    with planted(name) if name else nullcontext():
        yield name


@pytest.fixture(name="traces")
def trace_folder_fixture(request: pytest.FixtureRequest) -> Path:
    """The folder of the public request traces.

    Tests must reach the traces only through this fixture, so that `--require-traces` detects every
    skip.
    """
    # If PINFOLD_TRACES is an absolute path, the `/` operator ignores ROOT.
    folder = ROOT / os.environ.get("PINFOLD_TRACES", "../shared/data")
    if not (folder / "conversation_trace.jsonl").is_file():
        reason = f"no request traces in {folder}: set PINFOLD_TRACES to the folder that has them"
        if request.config.getoption("--require-traces"):
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
    return folder
