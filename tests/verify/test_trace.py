"""A trace depends on the content of events, and never on the process that records them."""

import json
import os
import subprocess
import sys

import pytest

from pinfold.core.client.calls import GetGroup
from pinfold.core.effects import Ready
from pinfold.verify.simulator.trace import Trace, hash_content


def test_event_with_a_memoryview_has_no_address() -> None:
    def record(view: memoryview) -> str:
        trace = Trace(())
        trace.record_event(0, "client/a", GetGroup(b"g", buffers=(view,)), Ready())
        return trace.digest()

    first, same, other = map(memoryview, (b"abcdef", b"abcdef", b"abcdeg"))
    assert record(first) == record(same) != record(other)


def test_set_is_hashed_in_sorted_order() -> None:
    assert list({0, 8}) != list({8, 0})
    assert hash_content({0, 8}) == hash_content({8, 0}) != hash_content({0, 9})


def test_value_that_shows_only_its_address_is_refused() -> None:
    with pytest.raises(TypeError, match="cannot hash the content of <object"):
        hash_content([object()])


DIGESTS_SCRIPT = """
import json
from pinfold.verify.simulator import api, run
api.EXTRA_STEPS_MAX = 0  # do not wait for every fault
run.quiesce_and_check = lambda run: None  # which would take most of the time
api._classify_completed_run = lambda plan, run: ("fine", "", "")
seed_with_streams = 5
results = [api.simulate(seed_with_streams, steps=10, profile=name) for name in run.ALL_PROFILES]
print(json.dumps({each.profile: [each.has_failed, each.digest, each.faults] for each in results}))
"""


def test_every_profile_has_one_digest_in_all_processes() -> None:
    def simulate_profiles(hash_seed: str) -> dict[str, list]:
        environment = os.environ | {"PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-c", DIGESTS_SCRIPT]
        return json.loads(subprocess.check_output(command, env=environment))

    results = simulate_profiles("1")
    assert simulate_profiles("2") == results
    assert not any(has_failed for has_failed, _, _ in results.values())
    with_streams = {name for name, (_, _, faults) in results.items() if "stream jobs" in faults}
    assert with_streams == {"streams", "swarm", "calls"}
