"""Controls the stores and the time of a staging pool. These run in the engine's process."""

from threading import Event
from unittest.mock import patch

MAY_STORE = Event()
CLOCK_S = [0.0]


def control_stores_and_clock(_):
    """The admission's time passes only with `skip_time`."""
    from pinfold.engines.vllm.tier import PinfoldTier

    store = PinfoldTier._store_and_announce

    def wait_and_store(*args):
        MAY_STORE.wait()
        return store(*args)

    MAY_STORE.set()
    PinfoldTier._store_and_announce = wait_and_store
    patch("pinfold.engines.vllm.admission.monotonic", lambda: CLOCK_S[0]).start()


def allow_stores(_, is_allowed):
    if is_allowed:
        MAY_STORE.set()
    else:
        MAY_STORE.clear()


def skip_time(_, seconds):
    CLOCK_S[0] += seconds


def have_lookups_ended(engine):
    catalog = engine.core.scheduler.connector._catalog
    return not any(catalog.get_lookup(name).is_pending() for name in engine.core.scheduler.requests)


def outdate_all_answers(_engine):
    patch("pinfold.engines.vllm.request_lookup.OUTDATED_S", 0).start()
