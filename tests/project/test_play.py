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
from pinfold.verify.checker.state_view import go, look
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator import simulate

HERE = Path(__file__).resolve().parents[1]
ROOT = HERE.parent
PLAY = ROOT / "docs" / "learn" / "play"
SITE = ROOT / "build" / "site"
FILES_MB_MAX = 15


def why_not() -> str:
    """Return why the playground cannot be tested here, or "" if it can."""
    built = PLAY / "files" / "pinfold.zip"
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


pytestmark = pytest.mark.skipif(bool(why_not()), reason=why_not())


def node(script: str, *arguments: str) -> Any:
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


def test_in_webassembly_the_machines_say_what_they_say_here() -> None:
    said = node("node.mjs")
    assert said["outcomes"] == {
        "": "FINE",
        "evicts_ignore_pins": "SAFETY",
        "evicts_ignore_refs": "SAFETY",
    }
    checked = check_world(load_world("held_group"))
    assert (said["states"], said["steps"]) == (checked.states, checked.transitions)
    assert said["digest"] == simulate(7, steps=60, profile="calm").digest
    world = World(load_world("move"))
    state = world.initial()
    for shown in said["shown"]:
        assert shown == json.loads(json.dumps(look(world, state)))
        state = go(world, state, 0)


def test_what_a_visitor_has_to_fetch_is_small() -> None:
    assert (
        sum(path.stat().st_size for path in (PLAY / "files").iterdir()) < FILES_MB_MAX * 1_000_000
    )


class Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture
def address(request) -> Iterator[str]:
    folder = getattr(request, "param", PLAY)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=str(folder))) as server:
        serving = threading.Thread(target=server.serve_forever)
        serving.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        serving.join()


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not on the PATH")
def test_a_visitor_clicks_goes_back_sends_an_address_breaks_a_rule_and_finds_a_disaster(
    address: str,
) -> None:
    said = node("page.mjs", address, str(shutil.which("chromium")))
    assert said["errors"] == []
    assert len(said["story"]) == 5
    assert said["again"] == said["story"]
    assert "USE-1: copy e3 would be freed under a hold" in said["broken"]
    assert said["verdict"].startswith("7 steps to the violation")
    assert len(said["way"]) == 6
    assert not said["too_wide"]


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not on the PATH")
@pytest.mark.skipif(not SITE.is_dir(), reason="`make docs` has not been run")
@pytest.mark.parametrize("address", [SITE], indirect=True, ids=["site"])
def test_site_renders_diagrams_and_lesson_answers_offline(address):
    seen = node("site.mjs", address, str(shutil.which("chromium")))
    assert seen["errors"] == []
    pages = ("docs/architecture", "specs/lifecycle")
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
