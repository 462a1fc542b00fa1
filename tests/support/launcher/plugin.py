"""The pytest plugin: tests marked `processes` use the launcher, unless `real_time.py` has them.

The test's own process runs on the slow clock from its first launch on.
"""

import os
from contextlib import nullcontext
from functools import wraps
from unittest.mock import patch

import pytest

from pinfold.testing.chaos.cluster import ChaosCluster
from tests.real_time import find_reason_for_real_time
from tests.support.launcher import slow_clock
from tests.support.launcher.fork_server import TEST_TREE
from tests.support.launcher.starting import Launcher


def uses_launcher(item):
    return bool(item.get_closest_marker("processes")) and not find_reason_for_real_time(item.nodeid)


class LauncherPlugin:
    def __init__(self, *, stalls):
        self._launcher = Launcher(self._should_launch, stalls=stalls)
        self._item = None
        self._is_slow = False
        self._keep_chaos_kit_on_real_time()

    def _should_launch(self):
        if self._item is None or find_reason_for_real_time(self._item.nodeid):
            return False
        if not uses_launcher(self._item):
            pytest.fail("this test starts pinfold: mark it with `processes`")
        if not self._is_slow:
            slow_clock.start()
            self._is_slow = True
        return True

    def _keep_chaos_kit_on_real_time(self):
        """Refuse a mix of clocks, in which the slow side would lose its leases."""
        construct = ChaosCluster.__init__

        @wraps(construct)
        def check_and_construct(*arguments, **options):
            if self._item and not find_reason_for_real_time(self._item.nodeid):
                pytest.fail("the chaos kit needs real time: list the test in tests/real_time.py")
            construct(*arguments, **options)

        self._launcher.enter_context(patch.object(ChaosCluster, "__init__", check_and_construct))

    def pytest_ignore_collect(self, collection_path):
        """Spare a stalled run the import of files that it would deselect."""
        if self._launcher.staller and collection_path.is_file():
            if find_reason_for_real_time(os.path.relpath(collection_path, TEST_TREE)):
                return True
        return None

    def pytest_collection_modifyitems(self, config, items):
        if self._launcher.staller:
            config.hook.pytest_deselected(items=[each for each in items if not uses_launcher(each)])
            items[:] = filter(uses_launcher, items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._item = item
        # The clients of a module's cluster keep their clock from one test to the next.
        if find_reason_for_real_time(item.nodeid) or not self._launcher.has_running_processes():
            slow_clock.stop()
            self._is_slow = False

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        with self._launcher.staller or nullcontext():
            return (yield)

    def pytest_unconfigure(self):
        self._launcher.close()
        slow_clock.stop()
