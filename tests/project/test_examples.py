"""The examples and the code in the docs run as described."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from pinfold.backends.tiers.ssd import open_node_disk
from pinfold.core.directory.policy.policies import POLICIES, score_by_recency
from pinfold.core.ids import Key, Layout

ROOT = Path(__file__).resolve().parents[2]


def test_first_client_example_runs() -> None:
    program = (
        (ROOT / "docs" / "client.md")
        .read_text(encoding="utf-8")
        .split("```python\n")[1]
        .partition("```")[0]
    )
    assert "assert " in program
    exec(program, {})  # noqa: S102  # trusted code from the docs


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


def test_custom_policy_example_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(
        POLICIES, "largest", score_by_recency
    )  # so that teardown removes the example's policy
    text = (ROOT / "docs" / "embedding.md").read_text(encoding="utf-8")
    text = text.partition("\n## Custom policies")[2]
    programs = [part.partition("```")[0] for part in text.split("```python\n")[1:]]
    names: dict[str, Any] = {"MyTier": open_node_disk}
    # Trusted code from the docs.
    exec("\n".join(programs).replace("GiB", "MiB"), names)  # noqa: S102
    with names["cache"] as cache:
        assert cache.put_cache(Key("t", "m", "1", Layout(), "p", 1), [b"bytes"]).created
