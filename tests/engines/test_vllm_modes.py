"""A test's engine runs in the modes that the test asks for, or does not start."""

from functools import partial

import pytest

from tests.engines.forked import start_engine
from tests.engines.helpers import SLOW, require_engine
from tests.engines.patches import skip

pytestmark = require_engine("vllm")


@SLOW
def test_engine_fails_if_the_platform_resets_an_option(model):
    patches = [partial(skip, "tests.engines.engine_process.keep_modes_on_cpu")]
    options = {"async_scheduling": True, "kv_transfer_config": None}
    refusal = pytest.raises(AssertionError, match="with async_scheduling=False instead of True\n")
    with refusal, start_engine(model, "", patches=patches, **options):
        pass
