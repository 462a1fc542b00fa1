"""The pytest plugin: each test runs on the slow clock, unless `real_time.py` lists it."""

import os
from contextlib import nullcontext

import pytest

from tests.real_time import find_reason_for_real_time
from tests.suites import PRODUCT, find_suite
from tests.support.launcher import slow_clock
from tests.support.launcher.fork_server import TEST_TREE
from tests.support.launcher.own_process import is_delegated
from tests.support.launcher.starting import Launcher


def is_stalled(item):
    """Without paths, `--stall` runs the product suite and the tests with real processes."""
    if find_reason_for_real_time(item.nodeid):
        return False
    if item.config.getoption("file_or_dir") or item.get_closest_marker("processes"):
        return True
    return find_suite(item) == PRODUCT


class LauncherPlugin:
    def __init__(self, *, stalls):
        self._launcher = Launcher(self._is_slow, self._require_marker, stalls=stalls)
        self._item = None

    def _is_slow(self):
        return self._item is not None and not find_reason_for_real_time(self._item.nodeid)

    def _require_marker(self):
        if not self._item.get_closest_marker("processes"):
            pytest.fail("this test starts pinfold: mark it with `processes`")

    def pytest_sessionstart(self, session):
        if self._launcher.staller:
            if hasattr(session.config, "workerinput"):
                os.setpgid(0, 0)  # for the reason in `fork_server.fork_orphan`
            self._launcher.enter_context(self._launcher.staller.include_own_process())

    def pytest_ignore_collect(self, collection_path):
        """Spare a stalled run the import of files that it would deselect."""
        if self._launcher.staller and collection_path.is_file():
            if find_reason_for_real_time(os.path.relpath(collection_path, TEST_TREE)):
                return True
        return None

    def pytest_collection_modifyitems(self, config, items):
        if self._launcher.staller:
            config.hook.pytest_deselected(items=[each for each in items if not is_stalled(each)])
            items[:] = filter(is_stalled, items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._item = item
        if self._is_slow():
            slow_clock.start()
        else:
            slow_clock.stop()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item):
        staller = None if is_delegated(item) else self._launcher.staller
        with staller or nullcontext():
            return (yield)

    def pytest_unconfigure(self):
        self._launcher.close()
        slow_clock.stop()
