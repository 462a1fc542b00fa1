"""The commands that `pinfold up` prints work in a shell."""

import json
import shlex
import subprocess
from itertools import takewhile

import pytest

from pinfold import Key, Layout, connect
from tests.engines.helpers import make_kv_transfer_config
from tests.support.processes import PINFOLD


@pytest.mark.processes
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", {}),
        ("--keys", {}),
        ("--keys --cells=2 --set=node.tenant=chat", {"cell": "c1", "tenant": "chat"}),
    ],
)
def test_printed_engine_arguments_reach_the_cluster(flags, expected, tmp_path, monkeypatch):
    command = [PINFOLD, "up", "--nodes=1", "--dram=8MiB", "--data=it's here", *flags.split()]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as up:
        try:
            lines = {}
            while "vLLM" not in lines:
                label, _, text = next(up.stdout).partition("  ")
                lines[label] = text.strip()
            for label in lines.keys() & {"use it", "new keys"}:
                subprocess.run([PINFOLD, *shlex.split(lines[label])[1:]], cwd=tmp_path, check=True)
            *words, transfer = shlex.split(lines["vLLM"])
            if "--keys" in flags:
                monkeypatch.setenv(*words.pop(0).split("=", 1))
            assert words == ["vllm", "serve", "MODEL", "--kv-transfer-config"]
            assert json.loads(transfer) == make_kv_transfer_config(lines["directory"], **expected)
            key = Key(expected.get("tenant", "default"), "model", "r1", Layout(), "prompt", 1)
            with connect(lines["directory"], home=expected.get("cell", "")) as cache:
                cache.put_cache(key, [b"kv"])
                assert bytes(cache.get_cache(key).data[0]) == b"kv"
        finally:
            up.terminate()


@pytest.mark.processes
@pytest.mark.parametrize("host", ["127.0.0.1", "10.0.0.1"])
def test_up_warns_that_other_hosts_cannot_reach_its_nodes(host, tmp_path):
    set_up = "ip link set lo up && ip address add 10.0.0.1/32 dev lo"
    if subprocess.run(f"unshare -rn sh -c '{set_up}'", shell=True, check=False).returncode:
        pytest.skip("needs network namespaces and iproute2")
    script = f'{set_up} && exec "$0" up --keys --nodes=1 --dram=8MiB --bind=tcp://{host}:7400'
    command = ["unshare", "-rn", "sh", "-c", script, PINFOLD]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as up:
        try:
            log = "".join(takewhile(lambda line: "serving" not in line, up.stderr))
            assert up.poll() is None, log
        finally:
            up.terminate()
    assert ("pinfold site" in log) == (host != "127.0.0.1")
