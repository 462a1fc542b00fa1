"""On other systems than Linux, the core is usable and all else fails with a one-line error.

The other operating systems are simulated.
"""

import subprocess
import sys

import pytest

PROGRAM = """
import attrs, importlib, os, pkgutil, select, sys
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
            "pinfold: the command line",
        )
    ]
    assert result.returncode == 2
