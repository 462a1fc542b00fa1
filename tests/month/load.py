"""A steady load that verifies every byte, and holds some groups for the whole run."""

import random
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from hashlib import shake_128
from itertools import count
from threading import Event, Thread

import pinfold
from pinfold.core.ids import group_id

TENANT = "chat"
GROUP_BYTES = 32 * 1024
HELD_GROUPS = 12
CALLS_PER_S = 5


def make_key(name, tenant=TENANT):
    return pinfold.Key(tenant, "model", "1", pinfold.Layout(), name, blocks=1)


def make_bytes(key):
    return shake_128(f"{key.tenant}/{key.prefix}".encode()).digest(GROUP_BYTES)


class Load:
    """The calls of one engine. They start at a fixed rate, so that an outage fails many of them."""

    def __init__(self, cell, cache):
        self.cell = cell
        self.cache = cache
        self.held = {make_key(f"{cell}-held-{n}"): None for n in range(HELD_GROUPS)}
        self.outcomes = []
        self.wrong = []
        self.unconfirmed = set()
        """Groups whose put is running or has failed, and so has promised no copies."""
        self._recent = deque(maxlen=200)
        self._numbers = count()
        self._stop = Event()
        self._thread = Thread(target=self._run, daemon=True)
        for key in self.held:
            self.held[key] = cache.ref(self.put(key)).hold

    def put(self, key=None):
        key = key or make_key(f"{self.cell}-{next(self._numbers)}")
        self.unconfirmed.add(group_id(key))
        self.cache.put_cache(key, [make_bytes(key)], copies=2)
        self.unconfirmed.remove(group_id(key))
        self._recent.append(key)
        return key

    def get(self, key):
        self._verify(key, self.cache.get_cache(key))

    def switch_connection(self, cache):
        """Move the holds and the calls to a new connection, as an engine's restart would."""
        self.stop()
        self.check_holds()
        self.held = {key: cache.ref(key).hold for key in self.held}
        self.cache.close()
        self.cache = cache
        self._stop = Event()
        self._thread = Thread(target=self._run, daemon=True)
        self.start()

    def check_holds(self):
        assert not self.cache.lost_holds, f"lost holds: {self.cache.lost_holds}"
        for key, hold in self.held.items():
            holds = [line.hold for line in self.cache.describe(key).holds]
            assert hold in holds, f"the hold {hold} of {key.prefix} is lost"
            self.get(key)

    def count_failures(self):
        return Counter(filter(None, self.outcomes))

    def start(self):
        self._thread.start()

    def stop(self):
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    def _verify(self, key, got):
        if bytes(got.data[0]) != make_bytes(key):
            self.wrong.append(key.prefix)

    def _read_recent(self):
        try:
            self.get(random.choice(list(self._recent)))
        except pinfold.CallFailed as failed:
            is_evicted = failed.refusal.reason == "UnknownGroup" or "reason EVICTED" in str(failed)
            if not is_evicted:  # a miss is a correct response, unless the group was lost
                raise

    def _read_held(self):
        self.get(random.choice(list(self.held)))

    def _read_pinned(self):
        key = random.choice(list(self.held))
        pinned = self.cache.pin_cache(key)
        try:
            self.get(key)
        finally:
            self.cache.unpin_cache(pinned.hold)

    def _record(self, call):
        try:
            call()
        except Exception as error:  # noqa: BLE001  # any failure counts
            reason = error.refusal.reason if isinstance(error, pinfold.CallFailed) else repr(error)
            self.outcomes.append(f"{call.__name__.strip('_')} {reason}")
        else:
            self.outcomes.append("")

    def _run(self):
        calls = [self.put, self._read_recent, self.put, self._read_held, self._read_pinned]
        with ThreadPoolExecutor(128) as threads:
            started = time.monotonic()
            for number in count(1):
                if self._stop.wait(started + number / CALLS_PER_S - time.monotonic()):
                    return
                threads.submit(self._record, calls[number % len(calls)])
