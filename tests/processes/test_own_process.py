"""A test marked `own_process` runs alone, and its worker reports the outcome."""

import os
import subprocess
import sys

import pytest

from tests.support.launcher.fork_server import TEST_TREE
from tests.support.measuring import list_running_threads

CONFTEST = """
from tests.support.launcher.own_process import OwnProcessPlugin

def pytest_configure(config):
    config.pluginmanager.register(OwnProcessPlugin())
"""
TESTS = """
import os, threading, pytest

def test_leaves_a_thread():
    threading.Thread(target=threading.Event().wait, daemon=True).start()

@pytest.mark.own_process
def test_sees_no_other_thread():
    assert threading.active_count() == 1

@pytest.mark.own_process
def test_fails():
    assert "left" == "right"

@pytest.mark.own_process
def test_dies():
    os.kill(os.getpid(), 9)

@pytest.mark.own_process
def test_skips():
    pytest.skip("needs a device")
"""


def test_each_outcome_reaches_the_worker(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_sample.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rA"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": TEST_TREE},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed, 2 passed, 1 skipped" in done.stdout
    assert "PASSED test_sample.py::test_sees_no_other_thread" in done.stdout
    assert "'left' == 'right'" in done.stdout
    assert "exited with -9" in done.stdout
    assert "needs a device" in done.stdout


def test_measurement_needs_the_marker():
    with pytest.raises(pytest.fail.Exception, match="mark it with `own_process`"):
        list_running_threads()
