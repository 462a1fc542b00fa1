"""Runs each test marked `own_process`, with its fixtures, in a process that runs no other.

As a program, this is their fork server.
"""

import os
import signal
import sys
from functools import partial
from importlib import import_module
from tempfile import TemporaryFile

import pytest

from tests.support.launcher import fork_server

MODULE = "tests.support.launcher.own_process"
PRELOADED = ("hypothesis", "tests.support.launcher.plugin", "pinfold.verify.mutants")
TEST_VARIABLE = "TEST_IN_OWN_PROCESS"
FORWARDED_FLAGS = ("--slow", "--stall", "--require-traces")
SKIPPED = 77
"""The exit code of a process whose test was skipped. Its last line is the reason."""


def require_own_process():
    if TEST_VARIABLE not in os.environ:
        pytest.fail("this test measures its process: mark it with `own_process`")


def is_delegated(item):
    """Return whether this process leaves a test to another one."""
    return bool(item.get_closest_marker("own_process")) and TEST_VARIABLE not in os.environ


class OwnProcessPlugin:
    def __init__(self):
        self._server = None

    def pytest_itemcollected(self, item):
        if is_delegated(item):
            item.setup = lambda: None  # the other process builds the fixtures
            item.runtest = partial(self._run, item)

    def pytest_unconfigure(self):
        if self._server:
            self._server.close()

    def _run(self, item):
        self._server = self._server or fork_server.ForkServer(MODULE, ())
        with TemporaryFile("w+", errors="replace") as log:
            pid = self._server.fork(
                list_arguments(item),
                descriptors={0: 0, 1: log.fileno(), 2: log.fileno()},
                environment=os.environ | {TEST_VARIABLE: item.nodeid},
                folder=item.config.rootpath,
            )
            code = wait_for_exit(pid)
            log.seek(0)
            output = log.read()
        if code == SKIPPED:
            pytest.skip(output.splitlines()[-1])
        if code:
            pytest.fail(f"its process exited with {code}:\n{output}", pytrace=False)


def list_arguments(item):
    flags = [flag for flag in FORWARDED_FLAGS if item.config.getoption(flag, False)]
    folder = item.config._tmp_path_factory.mktemp("own")
    plugins = ["-p", "timeout", "-p", "no:cacheprovider"]
    return [item.nodeid, "-q", "-m", "", f"--basetemp={folder}", *plugins, *flags]


def wait_for_exit(pid):
    try:
        _, status = os.waitpid(pid, 0)
    except BaseException:  # the test's timeout, or Ctrl-C
        os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        raise
    return os.waitstatus_to_exitcode(status)


class SkipRecorder:
    reason = ""

    def pytest_runtest_logreport(self, report):
        if report.skipped:
            _, _, message = report.longrepr
            self.reason = message.removeprefix("Skipped: ")


def run_test(arguments):
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # they take longer to load than most tests
    os.environ.pop("PYTEST_ADDOPTS", None)  # which may be for those plugins
    skip = SkipRecorder()
    code = pytest.main(arguments, plugins=[skip])
    if skip.reason and not code:
        print(skip.reason)
        return SKIPPED
    return code


if __name__ == "__main__":
    for name in PRELOADED:
        import_module(name)
    sys.exit(run_test(fork_server.serve()))
