"""The systemd units are valid, and start a cluster that sends readiness and watchdog
notifications.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.processes import PINFOLD, prepend_folder_to_absolute_paths
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
UNITS = ROOT / "deploy" / "systemd"


@pytest.fixture(autouse=True)
def install_pinfold(tmp_path: Path) -> None:
    """Link the pinfold command at its installed path below `tmp_path`."""
    bin_folder = tmp_path / "opt" / "pinfold" / "bin"
    bin_folder.mkdir(parents=True)
    (bin_folder / "pinfold").symlink_to(PINFOLD)


def test_systemd_analyze_accepts_the_units(tmp_path: Path) -> None:
    found = shutil.which("systemd-analyze")
    if found is None:
        pytest.skip("systemd is not installed")
    for unit in UNITS.iterdir():
        (tmp_path / unit.name).write_text(
            prepend_folder_to_absolute_paths(tmp_path, unit.read_text())
        )
    done = subprocess.run(
        [found, "verify", *tmp_path.glob("*.service")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert [line for line in done.stderr.splitlines() if "pinfold" in line] == []


@contextmanager
def start_unit(unit: str, name: str, folder: Path) -> Iterator[Callable[[], str]]:
    """Start a unit's process as systemd does. Yield a function that returns its next
    notification.
    """
    (command,) = re.findall(
        r"^ExecStart=(.*)$",
        prepend_folder_to_absolute_paths(folder, (UNITS / unit).read_text()),
        re.MULTILINE,
    )
    text = (UNITS / unit).read_text().replace("%i", name)
    sandbox = [
        "unshare",
        "-rm",
        sys.executable,
        str(Path(__file__).with_name("sandbox.py")),
        text,
        str(folder),
    ]
    if subprocess.run("unshare -rm true", shell=True, check=False).returncode:
        print("user namespaces are unavailable: running the unit without its sandbox")
        sandbox = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
        notify_socket.bind(str(folder / f"{unit}.notify"))
        notify_socket.settimeout(60)
        environment = os.environ | {
            "NOTIFY_SOCKET": str(folder / f"{unit}.notify"),
            "WATCHDOG_USEC": "200000",
        }
        with subprocess.Popen(
            sandbox + shlex.split(command.replace("%i", name)), env=environment
        ) as process:
            try:
                yield lambda: notify_socket.recv(100).decode()
                process.terminate()
                assert process.wait(60) == 0
            finally:
                process.kill()


@pytest.mark.processes
def test_systemd_units_start_a_working_cluster(tmp_path: Path) -> None:
    folder = tmp_path / "etc" / "pinfold"
    address = f"tcp://127.0.0.1:{find_free_port()}"

    def run_pinfold(*args: str | Path) -> str:
        return subprocess.run(
            [PINFOLD, *args], stdout=subprocess.PIPE, text=True, timeout=60, check=True
        ).stdout

    settings = (f"directory.bind={address}", "node.dram=1MiB", "node.ssd=1MiB")
    settings += (f"node.socket_folder={folder}/sockets",)
    # Check that peers can connect by a host name other than the one the directory advertises.
    address = address.replace("127.0.0.1", "localhost")
    run_pinfold(
        "keys",
        "cluster",
        folder,
        "--nodes",
        "n1",
        "--endpoints",
        address,
        *(f"--set={each}" for each in settings),
    )
    config = folder / "pinfold.toml"
    store = tmp_path / "mnt" / "shared"
    store.mkdir(parents=True)
    config.write_text(f'{config.read_text()}[stores.shared]\npath = "{store}"\n')
    with start_unit("pinfold-node@.service", "n1", tmp_path) as node_notification:
        signs_of_life = {node_notification() for _ in range(4)}
        assert signs_of_life == {"WATCHDOG=1", "EXTEND_TIMEOUT_USEC=180000000"}, (
            "the node is alive, but not ready without a directory"
        )
        with start_unit("pinfold-directory.service", "", tmp_path) as directory_notification:
            before_ready = set(iter(directory_notification, "READY=1"))
            assert before_ready == {"WATCHDOG=1", "EXTEND_TIMEOUT_USEC=180000000"}
            assert directory_notification() == "WATCHDOG=1"
            wait_until(lambda: node_notification() == "READY=1", "the node is registered")
            status = json.loads(
                run_pinfold(
                    "--config",
                    folder / "pinfold.toml",
                    "--key",
                    folder / "admin.key",
                    "status",
                    "--json",
                )
            )
            assert [line["node"] for line in status["nodes"] if line["alive"]] == ["n1", "shared"]
            assert [each.is_socket() for each in (folder / "sockets").iterdir()] == [True]
            admin = ("--config", config, "--key", folder / "admin.key")
            run_pinfold(
                *admin,
                "move",
                run_pinfold(*admin, "put", config, "--tier", "ssd").strip(),
                "shared",
            )
            assert len(list(store.glob("*.blocks"))) == 1
