"""The environment of vLLM's CUDA build on the stand-in runtime."""

import os
from unittest.mock import patch

import pytest

ENVIRONMENT = {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_ALLOW_INSECURE_SERIALIZATION": "1",
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
    "VLLM_ALLREDUCE_USE_SYMM_MEM": "0",
    "VLLM_ALLREDUCE_USE_FLASHINFER": "0",
    "TORCHDYNAMO_DISABLE": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # keeps CUDA usable after a fork
}


@pytest.fixture(scope="module", autouse=True)
def stand_in_environment():
    with patch.dict(os.environ, ENVIRONMENT if os.environ.get("PINFOLD_CUDA_STAND_IN") else {}):
        yield
