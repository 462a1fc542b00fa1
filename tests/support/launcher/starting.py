"""Turns each start of the `pinfold` command through `subprocess` into a fork on the slow clock.

Any other Python program starts as usual, but also on the slow clock.

As a program, this is the fork server. Its children do the same for their own, as in `pinfold up`.
"""

import inspect
import json
import os
import runpy
import subprocess
import sys
import sysconfig
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from tests.support.launcher import constants, fork_server, slow_clock
from tests.support.launcher.stalls import Staller

MODULE = "tests.support.launcher.starting"
EXECUTE_CHILD = subprocess.Popen._execute_child
STARTUP_FOLDER = str(Path(__file__).with_name("startup"))
STANDARD_LIBRARY = sysconfig.get_path("stdlib")
HASH_SEED = "PYTHONHASHSEED"
PIPE_ENDS = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
STANDARD_STREAMS = {0: "p2cread", 1: "c2pwrite", 2: "errwrite"}


class Command(NamedTuple):
    arguments: list
    constants: dict
    imports_from_folder: bool = False


def parse_command(words):
    """Return what a command line passes to `pinfold`, or None if it starts another program."""
    match list(map(str, words)):
        case [sys.executable, "-P", "-m", "pinfold", *arguments]:
            return Command(arguments, {})
        case [sys.executable, "-m", "pinfold", *arguments]:
            return Command(arguments, {}, imports_from_folder=True)
        case [sys.executable, "-P", constants.__file__, values, *arguments]:
            return Command(arguments, json.loads(values))
        case [program, *arguments] if Path(program) == Path(sys.executable).with_name("pinfold"):
            return Command(arguments, {})
    return None


def list_import_folders(environment):
    return [each for each in environment.get("PYTHONPATH", "").split(os.pathsep) if each]


def is_chaos_agent(folder):
    return "/run/chaos/" in folder


def can_fork(options):
    """A fork keeps its parent's hash seed and session, and has none of the test's functions."""
    has_same_seed = options["env"].get(HASH_SEED) == os.environ.get(HASH_SEED)
    return has_same_seed and not options["preexec_fn"] and not options["start_new_session"]


def add_startup_folder(environment):
    # It comes late, because a chaos agent runs the `sitecustomize` that it hides. Debian's standard
    # library has a `sitecustomize` that does not.
    folders = list_import_folders(environment)
    place = folders.index(STANDARD_LIBRARY) if STANDARD_LIBRARY in folders else len(folders)
    folders.insert(place, STARTUP_FOLDER)
    environment["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(folders))


def slow_down_timeouts(process):
    """Count the timeout of a wait for `process` on the clock on which it runs."""
    wait = process.wait
    communicate = process.communicate

    def to_real_time(timeout):
        return timeout and timeout * slow_clock.SLOWDOWN

    process.wait = lambda timeout=None: wait(to_real_time(timeout))
    process.communicate = lambda input=None, timeout=None: communicate(input, to_real_time(timeout))


class Launcher(ExitStack):
    """Takes over the starts while `is_slow()` is true, and calls `on_launch` before each fork."""

    def __init__(self, is_slow, on_launch=bool, *, stalls):
        super().__init__()
        self.staller = Staller() if stalls else None
        self._is_slow = is_slow
        self._on_launch = on_launch
        self._servers = {}
        self.enter_context(patch.object(subprocess.Popen, "_execute_child", self._make_hook()))
        if self.staller:  # the chaos kit pauses whole groups
            self.enter_context(patch.object(os, "killpg", self.staller.note_pauses(os.killpg)))

    def _make_hook(self):
        signature = inspect.signature(EXECUTE_CHILD)

        def execute_child(process, *arguments):
            options = signature.bind(process, *arguments).arguments
            words = options["args"]
            if not (self._is_slow() and isinstance(words, list | tuple)):
                EXECUTE_CHILD(**options)
                return
            options["env"] = dict(os.environ if options["env"] is None else options["env"])
            command = parse_command(words)
            if command and can_fork(options):
                self._on_launch()
                self._launch(process, command, options)
            else:
                add_startup_folder(options["env"])
                EXECUTE_CHILD(**options)
            slow_down_timeouts(process)

        return execute_child

    def _get_server(self, environment):
        """A `sitecustomize`, such as a mutant's, must run before the imports of a server.

        A chaos agent differs for each process, so it runs after the fork.
        """
        hooks = tuple(
            folder
            for folder in list_import_folders(environment)
            if Path(folder, "sitecustomize.py").exists() and not is_chaos_agent(folder)
        )
        if hooks not in self._servers:
            self._servers[hooks] = fork_server.ForkServer(MODULE, hooks)
            self.callback(self._servers[hooks].close)
        return self._servers[hooks]

    def _launch(self, process, command, options):
        environment = options["env"]
        descriptors = {each: each for each in options["pass_fds"]}
        for number, name in STANDARD_STREAMS.items():
            descriptors[number] = number if options[name] == -1 else options[name]
        process.pid = self._get_server(environment).fork(
            {"command": command, "stalls": bool(self.staller)},
            descriptors=descriptors,
            environment=environment,
            folder=os.path.abspath(options["cwd"] or "."),
        )
        process._child_created = True
        process._close_pipe_fds(*(options[name] for name in PIPE_ENDS))
        if self.staller:
            self.staller.add(process)


def run_forked_command(job):
    command = Command(*job["command"])
    sys.argv = ["pinfold", *command.arguments]
    sys.path[:0] = list_import_folders(os.environ)
    if command.imports_from_folder:
        sys.path.insert(0, os.getcwd())
    slow_clock.start()
    if agent := next(filter(is_chaos_agent, sys.path), None):
        runpy.run_path(os.path.join(agent, "sitecustomize.py"))
    with Launcher(lambda: True, stalls=job["stalls"]) as launcher:
        if launcher.staller and "up" in command.arguments:
            launcher.enter_context(launcher.staller)
        return constants.run(command.constants, command.arguments)


if __name__ == "__main__":
    sys.exit(run_forked_command(fork_server.serve()))
