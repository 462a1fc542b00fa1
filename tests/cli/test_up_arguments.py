"""The commands that `pinfold up` prints work in a shell."""

import json
import shlex
import subprocess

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
