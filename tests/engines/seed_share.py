"""The quarter of the differential seeds that a version number selects."""

import os

SHARES = 4
BLOCK_SEEDS = 5
"""Consecutive seeds draw the model families in turn, so a block has them all."""


def is_in_share(seed, version):
    """Four consecutive minor releases, or patch releases, run every seed."""
    share = sum(int(number) for number in version.split(".") if number.isdecimal()) % SHARES
    return seed // BLOCK_SEEDS % SHARES == share


def is_left_out(item, version):
    """Return whether a test belongs to another share. CI's seeds and chosen ones always run."""
    if not (item.get_closest_marker("seed_share") and item.get_closest_marker("nightly")):
        return False
    is_named = any(argument.endswith(f"::{item.name}") for argument in item.config.args)
    if is_named or os.environ.get("PINFOLD_SEEDS"):
        return False
    return not is_in_share(item.callspec.params["seed"], version)
