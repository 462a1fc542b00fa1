"""The conformance test suite for storage tiers.

    class TestMyTier(TierConformance):
        def open_tier(self):
            return MyTier(self.folder / "data")

        def turn_a_bit(self, tier, sample, block):
            ...    # flip one stored bit, bypassing the tier

For a persistent tier, subclass `FolderTierConformance` and implement `open_in` instead.

pytest collects the subclass, or `run_kit` runs it directly. Each test covers one guarantee of
`backends/tier.py`. To validate the suite, `faulty_tiers.py` has a tier that breaks only that
guarantee. The checks of a `BlobTier`'s store are in `blobs.py`.
"""

from pinfold.testing.tiers.files import FileTierConformance
from pinfold.testing.tiers.folders import FolderTierConformance
from pinfold.testing.tiers.suite import TierConformance, expect_error, list_suite_tests, run_kit

__all__ = [
    "FileTierConformance",
    "FolderTierConformance",
    "TierConformance",
    "expect_error",
    "list_suite_tests",
    "run_kit",
]
