"""The smallest checks of the TLA+ model against the state machines.

`make spec` runs all checks. The test that needs TLC is skipped if TLC is not installed.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BIND = ROOT / "specs" / "bind"
JAR = Path(sys.prefix) / "share" / "tla" / "tla2tools.jar"


def run_tla_conformance_script(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(BIND), *arguments]
    return subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False
    )


def test_recorded_cluster_runs_map_to_tla_actions() -> None:
    """Every step of a state machine must have an action name. This needs no TLC."""
    script = (
        "import traces; print(sum(len(traces.record_random_trace(seed, 60).events) for seed in "
        "range(20)))"
    )
    process = subprocess.run(
        [sys.executable, "-c", script],
        cwd=BIND,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env={"PYTHONPATH": f"{BIND}:{ROOT}", "PYTHONHASHSEED": "0"},
    )
    assert process.returncode == 0, process.stderr
    assert int(process.stdout) > 600


def test_each_tla_action_is_named_in_the_trace_spec() -> None:
    model = (ROOT / "specs" / "pinfold.tla").read_text()
    trace = (ROOT / "specs" / "pinfold_trace.tla").read_text()
    covered_by_tick = {"Expire", "Deadline", "AbsentLimit", "Lapse", "Heartbeat"}
    named = set(model.split("\nMessages ==")[1].split("\nNext ==")[0].replace("(", " ").split())
    actions = {token for token in named if f"\n{token}(" in model or f"\n{token} ==" in model}
    actions = {token.removeprefix("Do") if token.startswith("Do") else token for token in actions}
    missing = {
        action for action in actions - covered_by_tick if f'Name = "{action}"' not in trace
    } - {"Commands", "Times", "AtNodes"}
    assert missing == set()


@pytest.mark.skipif(shutil.which("java") is None, reason="Java is not installed: see `make spec`")
@pytest.mark.skipif(not JAR.exists(), reason="TLC is not installed: `make spec` installs it")
def test_smallest_model_has_the_same_states_in_python_and_tlc() -> None:
    process = run_tla_conformance_script("--small", "--only", "equality", "--json")
    assert process.returncode == 0, process.stdout + process.stderr
    result = json.loads(process.stdout)["equality"][0]
    assert result["states"] == result["tlc_states"] > 100
    assert result["edges"] == result["tlc_edges"]
