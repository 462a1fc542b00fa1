"""On other systems than Linux, the core and the checks run; all else fails in one line.

The other operating systems are simulated.
"""

import subprocess
import sys

import pytest

PROGRAM = """
import attrs, click, ctypes, importlib, os, pkgutil, select, sys, tempfile
sys.platform = sys.argv[1]
sys.modules.update(fcntl=None, resource=None, ctypes=None)
del os.register_at_fork, os.eventfd, select.epoll, select.poll
import pinfold.core
for module in pkgutil.walk_packages(pinfold.core.__path__, "pinfold.core."):
    importlib.import_module(module.name)
pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1)
for statement in (
    "pinfold.LocalCache()", "from pinfold import connect", "import pinfold.engines.transformers"
):
    try:
        exec(statement)
    except ImportError as error:
        print(error)
sys.modules["ctypes"] = ctypes
from pinfold.cli import main
sys.exit(main(["up"]))
"""


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_non_linux_imports_state_machines_but_refuses_other_features(platform):
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, platform],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (result.stdout + result.stderr).splitlines() == [
        f"{feature} needs Linux: use a container, a virtual machine or WSL 2"
        for feature in (
            "pinfold.LocalCache",
            "pinfold.connect",
            "pinfold.engines",
            "pinfold: the command 'up'",
        )
    ]
    assert result.returncode == 2


WITHOUT_POSIX = """
import click, concurrent.futures.process, ctypes, os, select, signal, socket, sys, tempfile
sys.platform = "darwin"  # The standard library itself cannot run here as "win32".
sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "grp", "termios"]))
sys.modules.update(dict.fromkeys(["zmq", "msgspec", "lmdb", "numpy", "xxhash"]))
for module, prefixes in {
    os: ("fork", "register_at", "eventfd", "memfd", "sched_", "pread", "pwrite", "posix_", "POSIX_",
         "sysconf", "uname", "getuid", "geteuid", "killpg", "O_DIRECT", "O_CLOEXEC", "O_NONBLOCK"),
    select: ("epoll", "EPOLL", "poll", "POLL"),
    signal: ("SIGKILL", "SIGSTOP", "SIGCONT", "SIGHUP", "SIGUSR", "SIGALRM", "setitimer"),
    socket: ("AF_UNIX", "SO_PEERCRED", "SCM_", "MSG_DONTWAIT", "MSG_NOSIGNAL"),
}.items():
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)

def fail_on_linux_feature(event, arguments):
    if event == "ctypes.dlopen" or (event == "open" and str(arguments[0]).startswith("/proc")):
        os.write(2, f"{event} {arguments}".encode())
        os._exit(70)

sys.addaudithook(fail_on_linux_feature)
from pinfold.cli import main
for command in sys.argv[1:]:
    print("exit", main(command.split()))
"""


def test_learn_check_and_simulate_use_nothing_of_linux():
    commands = {
        "--help": 0,
        "learn 1": 0,
        "learn 8": 0,
        "check --world held_group --mutant evicts_ignore_pins": 12,
        "simulate --seed 7 --steps 30 --profile calm": 0,
    }
    result = subprocess.run(
        [sys.executable, "-c", WITHOUT_POSIX, *commands],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert [line for line in result.stdout.splitlines() if line.startswith("exit ")] == [
        f"exit {code}" for code in commands.values()
    ]
    assert "Server Commands" not in result.stdout
