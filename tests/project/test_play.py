"""The playground: the state machines behave the same in WebAssembly, and the page works.

`make play` fetches the dependencies. The browser's scenarios are in `tests/play`.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.course.lessons import LESSONS
from pinfold.verify.playground.page import describe_position
from pinfold.verify.simulator import simulate
from tests.support.editor_programs import PROGRAMS, run_check_command

HERE = Path(__file__).resolve().parents[1]
ROOT = HERE.parent
PLAY = ROOT / "docs" / "learn" / "play"
SITE = ROOT / "build" / "site"
FILES_MB_MAX = 15
RUN_S_MAX = 900
"""One run has all scenarios of a browser, and Firefox is about half as fast as Chromium."""
PLAYGROUND_FILES = ("page.mjs", "editor.mjs")
SITE_FILES = ("site.mjs",)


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
        PLAY / "codemirror.mjs",
    ]
    changed = max(path.stat().st_mtime for path in sources) > built.stat().st_mtime
    return "the code has changed since `make play`" if changed else ""


pytestmark = [
    pytest.mark.skipif(bool(find_reason_to_skip_tests()), reason=find_reason_to_skip_tests()),
    pytest.mark.timeout(RUN_S_MAX + 60),
]
BROWSERS = {"chromium": "chromium", "firefox": "firefox-esr"}
"""The program of each browser."""
CHROMIUM_ONLY = {"the theme follows the system's after the first visit": "emulate a color scheme"}
"""The scenarios for which Firefox's driver lacks something, and what it cannot do."""


def run_nodejs_script(script: str, *arguments: str, data: Any = None) -> Any:
    """Run a Node.js script with `data` as its input, and return its last line. Both are JSON."""
    run = subprocess.run(
        ["node", str(HERE / "play" / script), *arguments],
        input=json.dumps(data),
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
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
    assert result["shown"] == [
        json.loads(describe_position("move", "", [0] * steps, steps)) for steps in range(12)
    ]


def test_playground_download_is_small() -> None:
    assert (
        sum(path.stat().st_size for path in (PLAY / "files").iterdir()) < FILES_MB_MAX * 1_000_000
    )


class PageHandler(SimpleHTTPRequestHandler):
    """Serves a folder. Below `/without/NAME/`, it serves the same folder without that file."""

    def translate_path(self, path: str) -> str:
        if match := re.match(r"/without/([^/]+)(/.*)", path):
            missing, path = match.groups()
            path += ".missing" * path.endswith(f"/{missing}")
        return super().translate_path(path)

    def handle(self) -> None:
        with suppress(ConnectionError):  # a scenario leaves a page during its downloads
            super().handle()

    def log_message(self, *arguments: Any) -> None:
        pass


def run_scenarios(browser: str, folder: Path, files: Sequence[str], data: Any) -> dict[str, str]:
    """Serve a folder, run these files' scenarios in one browser, and return each one's error."""
    handler = partial(PageHandler, directory=str(folder))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        serving = threading.Thread(target=server.serve_forever)
        serving.start()
        try:
            address = f"http://127.0.0.1:{server.server_port}/"
            program = str(shutil.which(BROWSERS[browser]))
            return run_nodejs_script("run.mjs", browser, program, address, *files, data=data)
        finally:
            server.shutdown()
            serving.join()


def name_scenario(scenario: str) -> str:
    return re.sub(r"\W+", "_", scenario)


def list_scenarios(files: Sequence[str]) -> list[str]:
    text = "".join((HERE / "play" / file).read_text(encoding="utf-8") for file in files)
    return re.findall(r'^  async "(.+)"\(', text, re.MULTILINE)


@pytest.fixture(name="browser", scope="module", params=BROWSERS)
def browser_fixture(request) -> str:
    if shutil.which(BROWSERS[request.param]) is None:
        pytest.skip(f"{BROWSERS[request.param]} is not on the PATH")
    return request.param


@pytest.fixture(name="playground_errors", scope="module")
def playground_errors_fixture(browser, tmp_path_factory) -> dict[str, str]:
    folder = tmp_path_factory.mktemp("editor")
    programs = {
        title: {"code": code, "name": name, **run_check_command(folder, code, name)}
        for title, (name, code) in PROGRAMS.items()
    }
    return run_scenarios(browser, PLAY, PLAYGROUND_FILES, programs)


@pytest.fixture(name="site_errors", scope="module")
def site_errors_fixture(browser) -> dict[str, str]:
    pages = ["README", "docs/architecture", "specs/lifecycle"]
    pages += [f"docs/learn/{lesson.name}" for lesson in LESSONS]
    diagrams = {
        page.replace("README", "index"): (ROOT / f"{page}.md").read_text().count("```mermaid")
        for page in pages
    }
    return run_scenarios(browser, SITE, SITE_FILES, diagrams)


@pytest.mark.processes
@pytest.mark.parametrize("scenario", list_scenarios(PLAYGROUND_FILES), ids=name_scenario)
def test_playground_in_a_browser(playground_errors, scenario) -> None:
    assert not playground_errors[scenario], playground_errors[scenario]


@pytest.mark.processes
@pytest.mark.skipif(not SITE.is_dir(), reason="`make docs` has not been run")
@pytest.mark.parametrize("scenario", list_scenarios(SITE_FILES), ids=name_scenario)
def test_site_in_a_browser(browser, site_errors, scenario) -> None:
    if browser != "chromium" and scenario in CHROMIUM_ONLY:
        pytest.skip(f"the driver of {browser} cannot {CHROMIUM_ONLY[scenario]}")
    assert not site_errors[scenario], site_errors[scenario]
