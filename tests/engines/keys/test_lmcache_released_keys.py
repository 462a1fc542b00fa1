"""LMCache's adapter stores chunks under the keys that the releases used."""

from contextlib import closing
from importlib import metadata

import pytest

from tests.engines.helpers import require_engine
from tests.engines.keys.recorded import RecordedKeys, list_stored_keys
from tests.engines.test_lmcache_adapter import make_random_lmcache_memory_objects, store_chunks

pytestmark = require_engine("lmcache")
MODEL = "model+pinfold"
CASES = {"revision": {}, "revision and layout": {"layout": "fp8 of bfloat16"}}


@pytest.mark.parametrize("case", CASES)
def test_keys_equal_the_released_ones(cluster, record, case):
    from lmcache.v1.distributed.api import ObjectKey

    from pinfold.engines.lmcache import PinfoldL2Adapter

    recorded = RecordedKeys("lmcache", metadata.version("lmcache"), record=record)
    chunks = [ObjectKey(b"a" * 32, MODEL, 0), ObjectKey(b"b" * 32, MODEL, 1, 2, "salt")]
    options = {"endpoint": cluster.endpoint, "revision": "v1"} | CASES[case]
    with closing(PinfoldL2Adapter(options)) as adapter:
        store_chunks(adapter, chunks, make_random_lmcache_memory_objects(2))
    # Up to 0.12, a key could stand for the KV of another adapter.
    cold = [each for each in recorded.read().get(case, ()) if int(each.split(".")[1]) <= 12]
    recorded.check(case, list_stored_keys(cluster.endpoint), cold=cold)
