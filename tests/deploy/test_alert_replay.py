"""One fault of `make alerts`, which replays them all."""

import shutil

import pytest

from tests.alerts.faults import OUTAGE, record_events
from tests.alerts.replay import list_fired_alerts
from tests.support.server_warnings import ANY_EVENT


@pytest.mark.slow
@pytest.mark.skipif(
    not all(map(shutil.which, ("promtool", "weed"))), reason="needs promtool and SeaweedFS's weed"
)
@pytest.mark.server_warns(ANY_EVENT)  # it kills the bucket's server
def test_bucket_outage_names_the_store_unless_it_is_short(tmp_path):
    samples = []
    record_events([OUTAGE], tmp_path, lambda _, recording: samples.extend(recording.samples))
    # Tests that run in parallel can really slow the servers down.
    fired = [each for each in list_fired_alerts(samples, minutes=20) if not each.startswith("Slow")]
    assert fired == ["StoreFails shared"]
    assert list_fired_alerts(samples, minutes=1.5) == set()
