"""The CUDA builds of PyTorch and vLLM on a stand-in CUDA runtime. `run` starts these tests."""
