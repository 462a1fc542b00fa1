"""`set_limits` accepts sizes and rates with units."""

import pytest


def test_set_limits_parses_units_and_rejects_ambiguity(connection_type):
    with connection_type.open_local_cache() as cache:
        limits = cache.set_limits(
            "t", read_bytes_per_s=2e6, write_bytes_per_s="3 MiB/s", quota_bytes="1G"
        ).limits
        assert (limits.read_bytes_per_s, limits.write_bytes_per_s, limits.quota_bytes) == (
            2_000_000,
            3 << 20,
            10**9,
        )
        for value, cause in (
            ("10Gb/s", "bits"),
            (0.5, "whole"),
            (float("inf"), "whole"),
            ("fast", "not a size"),
        ):
            with pytest.raises(ValueError, match=cause):
                cache.set_limits("t", write_bytes_per_s=value)
        assert cache.status().limits == (limits,)
