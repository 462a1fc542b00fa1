"""The playground: the state machines behave the same in WebAssembly, and the page works.

`make play` fetches the dependencies.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.state_view import build_state_view, take_step
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.course.lessons import LESSONS
from pinfold.verify.simulator import simulate

HERE = Path(__file__).resolve().parents[1]
ROOT = HERE.parent
PLAY = ROOT / "docs" / "learn" / "play"
SITE = ROOT / "build" / "site"
FILES_MB_MAX = 15


def find_reason_to_skip_tests() -> str:
    """Return why the playground cannot be tested here, or "" if it can."""
    built = PLAY / "files" / "pinfold.tar.xz"
    if shutil.which("node") is None:
        return "node is not on the PATH"
    if not built.is_file():
        return "`make play` has not been run"
    sources = [
        *(ROOT / "core").rglob("*.py"),
        *(ROOT / "pinfold/verify").rglob("*.py"),
        PLAY / "play.py",
    ]
    changed = max(path.stat().st_mtime for path in sources) > built.stat().st_mtime
    return "the code has changed since `make play`" if changed else ""


pytestmark = pytest.mark.skipif(
    bool(find_reason_to_skip_tests()), reason=find_reason_to_skip_tests()
)


def run_nodejs_script(script: str, *arguments: str) -> Any:
    """Run a Node.js script and return its last line of output, parsed as JSON."""
    run = subprocess.run(
        ["node", str(HERE / "play" / script), *arguments],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert run.returncode == 0, run.stderr[-2_000:]
    return json.loads(run.stdout.splitlines()[-1])


def test_webassembly_results_match_native_python() -> None:
    result = run_nodejs_script("node.mjs")
    assert result["outcomes"] == {
        "": "FINE",
        "evicts_ignore_pins": "SAFETY",
        "evicts_ignore_refs": "SAFETY",
    }
    checked = check_world(load_world("held_group"))
    assert (result["states"], result["steps"]) == (checked.states, checked.transitions)
    assert result["digest"] == simulate(7, steps=60, profile="calm").digest
    world = World(load_world("move"))
    state = world.initial()
    for shown in result["shown"]:
        assert shown == json.loads(json.dumps(build_state_view(world, state)))
        state = take_step(world, state, 0)


def test_playground_download_is_small() -> None:
    assert (
        sum(path.stat().st_size for path in (PLAY / "files").iterdir()) < FILES_MB_MAX * 1_000_000
    )


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture(name="address")
def page_server_address_fixture(request) -> Iterator[str]:
    folder = getattr(request, "param", PLAY)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(QuietHandler, directory=str(folder))
    ) as server:
        serving = threading.Thread(target=server.serve_forever)
        serving.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        serving.join()


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not on the PATH")
def test_playground_can_step_share_state_by_url_and_find_a_violation(address: str) -> None:
    result = run_nodejs_script("page.mjs", address, str(shutil.which("chromium")))
    assert result["errors"] == []
    assert len(result["story"]) == 5
    assert result["again"] == result["story"]
    assert "MOVE-2: the former owner is FREEING, not RETIRING" in result["broken"]
    assert result["verdict"].startswith("5 steps to the violation")
    assert len(result["way"]) == 4
    assert not result["too_wide"]
    stale, fenced, unfinished = result["lock"]
    assert "  5  a writes: tokens={}, written=[2, 1]\nSAFETY: no_stale_write" in stale
    assert fenced.startswith("FINE: no violation in all")
    assert "cannot load lock.py: SyntaxError" in unfinished


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not on the PATH")
@pytest.mark.skipif(not SITE.is_dir(), reason="`make docs` has not been run")
@pytest.mark.parametrize("address", [SITE], indirect=True, ids=["site"])
def test_site_renders_diagrams_and_lesson_answers_offline(address):
    pages = ["docs/architecture", "specs/lifecycle"]
    pages += [f"docs/learn/{lesson.name}" for lesson in LESSONS]
    seen = run_nodejs_script("site.mjs", address, str(shutil.which("chromium")), *pages)
    assert seen["errors"] == []
    assert seen["diagrams"] == {
        page: (ROOT / f"{page}.md").read_text().count("```mermaid") for page in pages
    }
    assert seen["search"] == {
        "how do I rotate keys": "#rotate-a-key",
        "k8s": "#kubernetes",
        "replication": "#replication-and-migration",
        "sytemd": "#systemd",
    }
    assert "deferred" in seen["answer"]
    assert not {"`", "*"} & set(seen["answer"])
