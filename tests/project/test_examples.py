"""The examples and the code in the docs run as described."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from pinfold import CallFailed, Connection, LocalCache
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.ids import SLOT_BYTES, Key, Layout, Peer
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.sources import load

ROOT = Path(__file__).resolve().parents[2]
ADDRESS = "tcp://127.0.0.1:7400"
CAPACITY_GUIDE = (ROOT / "docs" / "operations" / "capacity.md").read_text(encoding="utf-8")


def list_programs(page: str) -> list[Any]:
    """Return a case for each Python example of a guide."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    programs = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    return [
        pytest.param(
            program, id=f"{page}-{number}", marks=[pytest.mark.processes] * (ADDRESS in program)
        )
        for number, program in enumerate(programs, 1)
    ]


@pytest.mark.parametrize(
    "program",
    [*list_programs("client.md"), *list_programs("embedding.md"), list_programs("backends.md")[-1]],
)
def test_example_of_a_guide_runs(program, tmp_path, monkeypatch):
    """`tests/processes/test_plugins.py` runs the other files of the guide to custom backends."""
    if "torch" in program:
        pytest.importorskip("torch", reason="the example needs torch: run `make torch`")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(POLICIES, "largest", None)  # so that teardown removes the example's policy
    with ExitStack() as stack:
        if ADDRESS in program:
            cluster = stack.enter_context(LocalCluster(ClusterOptions(("n1", "n2"))))
            program = program.replace(ADDRESS, cluster.endpoint)
        exec(program.replace("4GiB", "64MiB"), {})  # noqa: S102  # trusted code from the docs


@pytest.mark.parametrize(
    ("case", "block"),
    [("Other bytes of the same sizes", b"other"), ("Blocks of other sizes", b"longer")],
)
def test_second_put_fails_as_the_client_guide_says(case, block):
    reason = re.search(rf"\| {case} \| `(\w+)`", (ROOT / "docs" / "client.md").read_text())[1]
    key = Key("t", "m", "1", Layout(), "p", 1)
    with LocalCache("16MiB") as cache:
        cache.put_cache(key, [b"first"])
        with pytest.raises(CallFailed) as failed:
            cache.put_cache(key, [block])
        assert failed.value.refusal.reason == reason
        assert bytes(cache.get_cache(key).data[0]) == b"first"


def test_no_example_discards_a_result_that_can_be_a_failure():
    risky = {"batch", "load_prefix", "pin_prefix"}
    for name, member in vars(Connection).items():
        returned = getattr(member, "__annotations__", {}).get("return", "")
        if re.search("CallFailed|Awaited|Future", returned):
            risky.add(name)
    assert {"store_chain", "bring_chain", "await_settled"} <= risky
    programs = [(file, file.read_text()) for file in ROOT.glob("examples/**/*.py")]
    for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("specs/*.md")]:
        if not {"reference", "node_modules"} & set(page.parts):
            blocks = re.findall(r"(?ms)^```python\n(.*?)^```", page.read_text())
            programs += [(page, each) for each in blocks if any(name in each for name in risky)]
    discarded = [
        (file.name, ast.unparse(node))
        for file, program in programs
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.Expr)
        and re.match(rf"(await )?[\w.]+\.({'|'.join(risky)})\(", ast.unparse(node))
    ]
    assert discarded == []


def test_site_commands_of_the_capacity_guide_run(tmp_path):
    commands = re.findall(r"(?m)^\$ pinfold (site .*)", CAPACITY_GUIDE)
    for command in commands:
        subprocess.run(
            [sys.executable, "-m", "pinfold", *command.split()], cwd=tmp_path, check=True
        )
    settings = load({}, {}, tmp_path / "site" / "pinfold.toml").settings
    assert (settings.node.dram_bytes, settings.stores["cold"].capacity_bytes) == (
        64 << 30,
        10 << 40,
    )


def test_node_holds_what_the_capacity_guide_says():
    prose = " ".join(CAPACITY_GUIDE.split())
    sizes = re.search(r"(\d+) GiB of DRAM and (\d+) GiB of SSD hold ([\d.]+) GiB", prose)
    values = {"node.name": "n1", "node.dram": f"{sizes[1]}GiB", "node.ssd": f"{sizes[2]}GiB"}
    node = load(values, {}).settings.node_config(Peer("n1"))
    assert node.capacity * SLOT_BYTES == float(sizes[3]) * 2**30


def test_client_example_gets_cache_hit_on_its_second_run(tmp_path: Path) -> None:
    pytest.importorskip("torch", reason="the example needs torch: run `make torch`")
    text = (ROOT / "docs" / "client.md").read_text(encoding="utf-8")
    program = "import hashlib" + text.partition("```python\nimport hashlib")[2].partition("```")[
        0
    ].replace("4GiB", "64MiB")
    instrumented = program.replace("    kv = compute(", "    print('computes'); kv = compute(")
    outputs = [
        subprocess.run(
            [sys.executable, "-c", instrumented],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            check=True,
            capture_output=True,
            text=True,
            timeout=120,
        ).stdout
        for _ in range(2)
    ]
    assert outputs == ["computes\n", ""]
