"""A worker extension whose import makes each checksum of the weights add a byte to a file."""

import os

from pinfold.engines.vllm import hooks

compute_weight_checksum = hooks.compute_weight_checksum


def count_and_compute(models):
    with open(os.environ["PINFOLD_TEST_CHECKSUMS"], "a") as file:
        file.write("x")
    return compute_weight_checksum(models)


hooks.compute_weight_checksum = count_and_compute


class Extension:
    """vLLM imports the module of this class in each worker."""
