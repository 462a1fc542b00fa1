"""The defaults and validation of the directory's configuration."""

import pytest

from pinfold.core.directory.policy.policies import Weights
from pinfold.core.directory.state import DirectoryConfig


@pytest.mark.parametrize(
    ("settings", "low"),
    [({"high": 985}, 985), ({"high": 984}, 979), ({"high": 4}, 0), ({"high": 9, "low": 8}, 8)],
)
def test_default_low_watermark_follows_a_lower_high_one(settings, low):
    assert DirectoryConfig(**settings).low == low


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"high": 8, "low": 9}, "watermarks"),
        ({"high": 1_001}, "watermarks"),
        ({"eviction": "affinity"}, "choose one of adaptive, lru"),
        ({"placement": "lru"}, "choose one of affinity, round_robin"),
    ],
)
def test_invalid_configuration_is_rejected_at_once(settings, message):
    with pytest.raises(ValueError, match=message):
        DirectoryConfig(**settings)


def test_each_weight_setting_reaches_its_term():
    config = DirectoryConfig(
        weight_size=2, weight_coldness=3, weight_recompute=4, weight_priority=5, weight_replicas=6
    )
    assert config.weights == Weights(2, 3, 0, 4, 5, 6)
