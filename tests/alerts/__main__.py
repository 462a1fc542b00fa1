"""`python -m tests.alerts [TEXT...]`: each event looks as the failure model's table says.

`make alerts` injects each fault, or does each routine work, in a cluster under load. It runs the
health checks and records the metrics. It stretches each recording to 20 minutes, and evaluates
`deploy/alerts.yml` with `promtool`. A run needs `weed` and a quiet host. Arguments select the
events whose names contain them.
"""

import re
import sys
import tempfile
from pathlib import Path

from tests.alerts.faults import EVENTS, STOPS, record_events
from tests.alerts.health_checks import is_as_documented, read_table
from tests.alerts.recording import Recording
from tests.alerts.replay import list_fired_alerts


def check_event(name: str, seen: Recording) -> bool:
    fired = list_fired_alerts(seen.samples, minutes=20)
    row = read_table()[name]
    # A process without any descriptor cannot be scraped or probed.
    unscraped = {alert.replace("ResourceLimit", "Down") for alert in row.alerts}
    limited = {re.split("[ /]", alert)[-1] for alert in row.alerts if "ResourceLimit" in alert}
    results = {
        f"status {seen.status}": is_as_documented(seen.status, row.status),
        f"doctor {seen.doctor}": is_as_documented(seen.doctor, row.doctor),
        f"unready {sorted(seen.unready)}": seen.unready - limited == row.unready,
        f"alerts {sorted(fired)}": fired in (row.alerts, unscraped),
    }
    if name in STOPS:
        early = list_fired_alerts(seen.samples, minutes=4.75)
        results[f"alerts after a return within five minutes {sorted(early)}"] = not early
    print(name)
    for result, is_expected in results.items():
        print(f"  {'ok' if is_expected else 'UNEXPECTED'} {result}", flush=True)
    return all(results.values())


if __name__ == "__main__":
    wanted = sys.argv[1:] or [""]
    names = [name for name in EVENTS if any(text in name for text in wanted)]
    results = []
    with tempfile.TemporaryDirectory() as folder:
        record_events(names, Path(folder), lambda *each: results.append(check_event(*each)))
    sys.exit(not (results and all(results)))
