"""The chaos kit's storage faults do not load the process that they block."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pinfold.testing.chaos.rules import Rule, Rules
from pinfold.testing.chaos.storage import StorageFaults

THREADS = 20
POLLS = 10


@pytest.mark.parametrize(("kind", "seconds"), [("hang", 0), ("slow", 600)])
def test_one_blocked_call_polls_for_all(tmp_path, monkeypatch, kind, seconds):
    rules = Rules(tmp_path)
    rules.publish([Rule(kind, "n1", str(tmp_path), seconds)], {})
    read = StorageFaults(rules, "n1")._wrap_os_call("read", lambda _path: "data")
    started = threading.Barrier(THREADS)
    polled = threading.Semaphore(0)
    sleeping = set()
    counts = []
    sleep = time.sleep  # noqa: TID251  the kit's own polls

    def count_and_sleep(duration):
        if threading.current_thread().name.startswith("blocked"):
            sleeping.add(threading.get_ident())
            counts.append(len(sleeping))
            polled.release()
        sleep(duration)
        sleeping.discard(threading.get_ident())

    def start_and_read():
        started.wait()
        return read(tmp_path / "file")

    monkeypatch.setattr(time, "sleep", count_and_sleep)
    with ThreadPoolExecutor(THREADS, "blocked") as pool:
        calls = [pool.submit(start_and_read) for _ in range(THREADS)]
        has_polled = all(polled.acquire(timeout=30) for _ in range(POLLS))
        finished_early = any(call.done() for call in calls)
        rules.publish([], {})
    assert has_polled
    assert not finished_early
    assert [call.result() for call in calls] == ["data"] * THREADS
    assert max(counts) == 1
