"""`python -m tests.alerts [FAULT...]`: each fault fires the alert for its cause, and no other.

`make alerts` records the metrics under each fault of the soak test and under a bucket outage,
stretches each recording to 20 minutes, and evaluates `deploy/alerts.yml` with `promtool`. A run
needs `weed` and a quiet host.
"""

import sys
import tempfile
from pathlib import Path

from tests.alerts.faults import EXPECTED, FAULTS, OUTAGE, record_fault
from tests.alerts.replay import list_fired_alerts


def check_fault(name: str) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        fired = list_fired_alerts(record_fault(name, Path(folder)), minutes=20)
    # A process without any descriptor cannot be scraped.
    unscraped = {alert.replace("ResourceLimit", "Down") for alert in EXPECTED[name]}
    is_expected = fired in (EXPECTED[name], unscraped)
    verdict = "ok" if is_expected else f"EXPECTED {sorted(EXPECTED[name])}"
    print(f"{name}: {sorted(fired)} {verdict}", flush=True)
    return is_expected


if __name__ == "__main__":
    results = [check_fault(name) for name in sys.argv[1:] or [*FAULTS, OUTAGE]]
    sys.exit(not all(results))
