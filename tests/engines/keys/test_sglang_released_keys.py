"""SGLang servers name their pages as the releases did."""

from functools import partial
from importlib import metadata

import pytest

from tests.engines.forked import make_prompt
from tests.engines.helpers import SLOW, require_engine
from tests.engines.keys.neutral import neutralize_engine, neutralize_host
from tests.engines.keys.recorded import RecordedKeys, list_stored_keys
from tests.engines.test_sglang import storage_factory, stub_imports_fixture  # noqa: F401  fixtures
from tests.engines.test_sglang_engine import start_engines
from tests.engines.test_sglang_settings import FP8, servers, start  # noqa: F401  fixtures
from tests.support.waiting import wait_until

# ruff: noqa: F811  the imported fixtures are arguments of the tests

pytestmark = require_engine("sglang")
PAGES = 8
VARIANTS = {
    "quantize and serve": ("plain", {"resolved": {"quantize_and_serve": True}}),
    "n-gram draft": ("plain", {"resolved": {"speculative_algorithm": "NGRAM"}}),
    "fp8": ("plain", FP8),
    "second rank of mla": ("mla", {"place": {"is_mla_model": True, "tp_size": 2, "tp_rank": 1}}),
    "divided mla": ("mla", {"place": {"is_mla_model": True, "tp_size": 2, "dcp_size": 2}}),
}
"""Kinds of servers with changes, besides the unchanged `servers`."""
COLD = {
    "recurrent": ("0.6",),
    "draft": ("0.6",),
    "context parallel": ("0.6",),
    "divided mla": ("0.6",),
    "sparse": ("0.6", "0.7"),
    "compressed": ("0.6", "0.7"),
    "fp8": ("0.7",),
}
"""The releases whose pages may be wrong, and must miss."""
COLD_VERSIONS = ("0.5.23", "1.0.1")
"""The versions of SGLang that have keys of those releases. Each version has its own names."""


@pytest.fixture
def recorded(record):
    return RecordedKeys("sglang", metadata.version("sglang"), record=record)


def name_servers(start, servers, folder):
    """Return the model and the revision in the keys of each kind of server."""
    cases = {kind: (kind, {}) for kind in servers} | VARIANTS
    with neutralize_host(folder, {}):
        return {
            case: " ".join(start(kind, **changes).identity.name)
            for case, (kind, changes) in cases.items()
        }


def test_names_equal_the_released_ones_unless_those_may_be_wrong(
    recorded, start, servers, tmp_path
):
    cold = COLD if metadata.version("sglang") in COLD_VERSIONS else {}
    for case, name in name_servers(start, servers, tmp_path).items():
        assert "private" not in name
        recorded.check(case, [name], cold=cold.get(case, ()))


def store_prompt(model, endpoint, folder):
    """Return the keys under which a new engine stores a prompt."""
    patches = {0: partial(neutralize_engine, folder, {})}
    with start_engines(model, endpoint, folder, extras=[{}], patches=patches) as [engine]:
        engine.generate([make_prompt(1, 516)])
        wait_until(lambda: len(list_stored_keys(endpoint)) == PAGES, "all are stored", wait_s=120)
    return list_stored_keys(endpoint)


@SLOW
def test_keys_of_a_whole_engine_equal_the_released_ones(recorded, cluster, model, tmp_path):
    recorded.check("whole engine", store_prompt(model, cluster.endpoint, tmp_path))
