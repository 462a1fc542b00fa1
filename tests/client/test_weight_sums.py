"""The checksums that a device computes of its weights, with the kernel and without it."""

import logging
import random
import subprocess
import sys
from hashlib import shake_128

import pytest

torch = pytest.importorskip("torch", reason="needs torch: make torch")

import numpy as np  # noqa: E402

from pinfold.backends.device import TRIAL_VARIABLE  # noqa: E402
from pinfold.engines.identity import tensor_checksums  # noqa: E402
from pinfold.engines.identity.weight_checksum import compute_weight_checksum  # noqa: E402
from tests.support.cuda_double import IS_REAL  # noqa: E402
from tests.support.torch_operations import OperationLog  # noqa: E402
from tests.support.weight_checksums import load_kernel, use_checksum_method  # noqa: E402

DEVICE = torch.device("cuda:0" if IS_REAL else "cpu")
ROW_BYTES = 64 * 1_024
FACTORS = np.frombuffer(shake_128(b"pinfold weights").digest(2 * ROW_BYTES), "<i8")


def sum_with_numpy(span):
    """The specification's rule, on which the keys of `revision` depend."""
    data = span.cpu().numpy().tobytes()
    padded = data + bytes(ROW_BYTES - len(data) % ROW_BYTES)
    return (np.frombuffer(padded, "<i4").reshape(-1, len(FACTORS)) * FACTORS).sum(1).tobytes()


def draw_spans(seed):
    rng = random.Random(seed)
    generator = torch.Generator().manual_seed(seed)
    memory = torch.randint(256, (4 * ROW_BYTES,), generator=generator).byte().to(DEVICE)
    sizes = [0, 1, 4, ROW_BYTES - 4, ROW_BYTES, ROW_BYTES + 2, 4 * rng.randrange(3 * len(FACTORS))]
    spans = [memory[start : start + size] for size in sizes for start in (0, rng.choice([1, 4]))]
    return rng.sample(spans, len(spans))


def check_sums(spans):
    assert tensor_checksums._sum_on_device(spans, DEVICE) == list(map(sum_with_numpy, spans))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("method", ["torch", "kernel"])
def test_sums_of_irregular_spans_are_the_specified_ones(monkeypatch, method, seed):
    use_checksum_method(monkeypatch, method)
    check_sums(draw_spans(seed))


@pytest.mark.skipif(not IS_REAL, reason="needs a GPU: the interpreter would take minutes")
def test_kernel_reads_spans_beyond_4_gib(monkeypatch):
    spans = [
        torch.randint(256, (size,), dtype=torch.uint8, device=DEVICE) for size in (5 << 30, 12)
    ]
    results = []
    for method in "torch", "kernel":
        use_checksum_method(monkeypatch, method)
        results.append(tensor_checksums._sum_on_device(spans, DEVICE))
    assert results[0] == results[1]


def test_kernel_needs_no_operation_for_each_tensor(monkeypatch):
    use_checksum_method(monkeypatch, "kernel")
    spans = [torch.ones(8, dtype=torch.uint8, device=DEVICE) for _ in range(20)]
    with OperationLog() as log:
        tensor_checksums._sum_on_device([*spans, spans[0][1:]], DEVICE)
    assert log.names.count("mul") == 1, "only the unaligned span is left to torch"


@pytest.mark.parametrize("fault", ["import", "compile", "results"])
def test_broken_kernel_is_left_to_torch(monkeypatch, caplog, fault):
    kernel = load_kernel(monkeypatch)
    use_checksum_method(monkeypatch, "torch")
    monkeypatch.setattr(tensor_checksums, "KERNEL_DEVICES", {DEVICE.type})
    sum_rows = kernel.sum_rows
    if fault == "import":
        monkeypatch.delitem(sys.modules, kernel.__name__)
        monkeypatch.setitem(sys.modules, "triton", None)
    elif fault == "compile":
        monkeypatch.setattr(kernel, "STEP_WORDS", 3)  # not a power of two
    else:
        monkeypatch.setattr(kernel, "sum_rows", lambda *arguments: sum_rows(*arguments) + 1)
    with caplog.at_level(logging.INFO, "pinfold"):
        check_sums(draw_spans(0))
    assert caplog.text.count("slower without Triton") == 1


def test_kernel_is_tried_again_after_a_lack_of_memory(monkeypatch):
    kernel = load_kernel(monkeypatch)
    use_checksum_method(monkeypatch, "torch")
    monkeypatch.setattr(tensor_checksums, "KERNEL_DEVICES", {DEVICE.type})

    def run_out_of_memory(*_):
        raise RuntimeError("CUDA error: out of memory")

    with monkeypatch.context() as patch:
        patch.setattr(kernel, "sum_rows", run_out_of_memory)
        with pytest.raises(RuntimeError, match="out of memory"):
            check_sums(draw_spans(0))
    assert tensor_checksums._choose_summer(DEVICE) is kernel.sum_rows


COMPILE = f"""
import triton
from triton.backends.compiler import GPUTarget
from pinfold.engines.identity import weight_sums

constants = dict(row_words={len(FACTORS)}, step_words=weight_sums.STEP_WORDS)
names = weight_sums._sum_row.arg_names
signature = dict.fromkeys(names, "*i64") | dict.fromkeys(constants, "constexpr")
source = triton.compiler.ASTSource(weight_sums._sum_row, signature, constants)
print(len(triton.compile(source, GPUTarget("cuda", 90, 32), weight_sums.OPTIONS).asm["cubin"]))
"""


@pytest.mark.skipif(IS_REAL, reason="the other tests compile it for this GPU")
def test_kernel_compiles_for_a_gpu(monkeypatch, tmp_path):
    """In a new process, because Triton's interpreter can leave the compiler patched."""
    pytest.importorskip("triton", reason="needs Triton: make transformers")
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    assert int(subprocess.check_output([sys.executable, "-c", COMPILE])) > 0


def test_engine_downloads_only_the_sums_of_an_8b_model():
    """Meta tensors stand in for the device. They have no bytes, so a download yields zeros."""
    shapes = [(128_256, 4_096), (6_144, 4_096), (28_672, 4_096), (4_096, 14_336), (4_096,)]
    model = torch.nn.Module()
    device = DEVICE if IS_REAL else "meta"
    weights = [torch.empty(shape, dtype=torch.bfloat16, device=device) for shape in shapes]
    model.shared = torch.nn.Module()
    model.shared.partitions = dict(enumerate(weights))
    model.parameters = lambda **_: [model.shared]
    with OperationLog() as log:
        compute_weight_checksum([model])
    assert 0 < log.downloaded_bytes < sum(each.nbytes for each in weights) / 8_000


@pytest.mark.parametrize("is_turned_off", [False, True], ids=["other device", "turned off"])
def test_kernel_is_tried_only_where_it_is_turned_on(monkeypatch, caplog, is_turned_off):
    use_checksum_method(monkeypatch, "torch")
    if is_turned_off:
        monkeypatch.setattr(tensor_checksums, "KERNEL_DEVICES", {DEVICE.type})
        monkeypatch.delenv(TRIAL_VARIABLE)
    monkeypatch.setitem(sys.modules, "pinfold.engines.identity.weight_sums", None)
    with caplog.at_level(logging.INFO, "pinfold"):
        check_sums(draw_spans(0))
    assert "slower without Triton" not in caplog.text
