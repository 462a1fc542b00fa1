"""The chaos kit finds the processes of a program, and its guard kills them after their test."""

import os
import signal
import subprocess
import sys
import uuid

import pytest

from pinfold.testing.chaos import descendants
from pinfold.testing.chaos.descendants import Descendants, guard_program
from pinfold.testing.chaos.workers import Program
from tests.support.processes import read_state
from tests.support.waiting import assert_is_prompt, wait_until

pytestmark = pytest.mark.processes

MARK = f"CHAOS_PROGRAM_{uuid.uuid4().hex}"
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
MAIN_THREAD_EXITS = (
    "import _thread, ctypes, os\n"
    "_thread.start_new_thread(lambda: (os.read(0, 1), os._exit(0)), ())\n"
    "ctypes.CDLL(None).pthread_exit(0)"
)


def test_process_without_the_mark_is_a_descendant_only_in_the_programs_group():
    with subprocess.Popen(["cat"], process_group=0, **PIPES) as process:
        found = Descendants(MARK, process.pid)
        assert not found.is_running
        found.group = process.pid
        assert found.is_running


def test_worker_without_the_mark_stays_a_descendant_after_its_parent_exits():
    script = "exec 3<&0; env -i /bin/sh -c 'echo; read line' <&3 & wait"
    with subprocess.Popen(["sh", "-c", script], env=os.environ | {MARK: "1"}, **PIPES) as parent:
        parent.stdout.readline()
        found = Descendants(MARK, parent.pid)
        assert found.is_running
        parent.kill()
        parent.wait()
        assert found.is_running
    wait_until(lambda: not found.is_running, "the worker exits")


def test_process_whose_main_thread_has_exited_is_still_running():
    command = [sys.executable, "-I", "-S", "-c", MAIN_THREAD_EXITS]
    with subprocess.Popen(command, process_group=0, **PIPES) as process:
        found = Descendants(MARK, process.pid)
        found.group = process.pid
        wait_until(lambda: read_state(process.pid) == "Z", "the main thread exits")
        assert found.is_running


@pytest.fixture
def guard_input():
    """Return a pipe that leads to the standard input of this process."""
    saved = os.dup(0)
    reader, writer = os.pipe()
    os.dup2(reader, 0)
    os.close(reader)
    with open(writer, "wb", buffering=0) as pipe:
        yield pipe
    os.dup2(saved, 0)
    os.close(saved)


@pytest.mark.parametrize("is_orphan", [False, True])
def test_guard_kills_the_group_once_its_input_or_its_test_ends(guard_input, monkeypatch, is_orphan):
    monkeypatch.setattr(descendants, "GUARD_POLL_S", 0.001)
    with subprocess.Popen(["cat"], process_group=0, **PIPES) as process:
        guard_input.write(b"%d" % process.pid)
        if not is_orphan:
            guard_input.close()
        guard_program(MARK, os.getpid() if is_orphan else os.getppid())
    assert process.returncode == -signal.SIGKILL


@pytest.mark.usefixtures("guard_input")
def test_orphaned_guard_waits_for_no_more_input(monkeypatch):
    monkeypatch.setattr(descendants, "GUARD_POLL_S", 60)
    with assert_is_prompt():
        guard_program(MARK, os.getpid())


def test_guard_ends_although_a_fork_of_the_test_keeps_its_pipe_open(tmp_path):
    program = Program(("true",), dict(os.environ), tmp_path / "log")
    program.main.wait()
    with subprocess.Popen(["cat"], pass_fds=[program._guard.stdin.fileno()], **PIPES):
        assert program.kill(60)
