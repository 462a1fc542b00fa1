"""`python -m tests.alerts [FAULT...]`: each fault fires the alert for its cause, and no other."""

import sys
import tempfile
from pathlib import Path

from tests.alerts.faults import EXPECTED, FAULTS, OUTAGE, record_fault
from tests.alerts.replay import list_fired_alerts


def check_fault(name: str) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        fired = list_fired_alerts(record_fault(name, Path(folder)), minutes=20)
    verdict = "ok" if fired == EXPECTED[name] else f"EXPECTED {sorted(EXPECTED[name])}"
    print(f"{name}: {sorted(fired)} {verdict}", flush=True)
    return fired == EXPECTED[name]


if __name__ == "__main__":
    results = [check_fault(name) for name in sys.argv[1:] or [*FAULTS, OUTAGE]]
    sys.exit(not all(results))
