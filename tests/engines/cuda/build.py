"""Build `runtime.c` as one library that stands in for all of NVIDIA's.

Usage: build.py OUTPUT_FOLDER HEADERS TORCH_SITE VLLM_PACKAGE
"""

import re
import subprocess
import sys
from pathlib import Path

LIBRARY = "libcudart.so.13"
LOADED_AT_RUN_TIME = {"libcuda.so.1", "libnvidia-ml.so.1", "libnccl.so.2"}
CTYPES_MODULES = (
    "third_party/pynvml.py",
    "distributed/device_communicators/cuda_wrapper.py",
    "distributed/device_communicators/pynccl_wrapper.py",
)


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def build_library(output, headers, torch_site, vllm):
    binaries = [*torch_site.glob("torch*/**/*.so"), *vllm.rglob("*.so")]
    needs = run("objdump", "--private-headers", *binaries)
    names = set(re.findall(r"NEEDED +(lib(?:cu|nv|nccl)\S+)", needs)) | LOADED_AT_RUN_TIME
    required = re.findall(r"required from lib(?:cu|nv|nccl)\S+\n((?: +0x.*\n)+)", needs)
    versions = {line.split()[-1] for lines in required for line in lines.splitlines()}

    imported = run("nm", "--dynamic", "--undefined-only", *binaries)
    symbols = set(re.findall(r" U ((?:(?:__)?cu|nv|p?nccl|_Z\d+(?:nvshmem|nccl))\w+)", imported))
    symbols |= set(re.findall(r"\b(cu[A-Z]\w+)\(", (headers / "cuda.h").read_text()))
    for module in CTYPES_MODULES:
        symbols |= set(re.findall(r'"((?:nvml|nccl|cuda)[A-Z]\w+)"', (vllm / module).read_text()))

    # The stubs are weak, so that the functions of runtime.c replace them.
    stubs = output / "stubs.c"
    version_script = output / "versions"
    stubs.write_text(
        "static long succeed(void) { return 0; }\n"
        + "".join(f'long {name}() __attribute__((weak, alias("succeed")));\n' for name in symbols)
    )
    version_script.write_text("".join(f"{version} {{}};\n" for version in versions))
    sources = Path(__file__).with_name("runtime.c"), stubs
    flags = "-shared", "-fPIC", "-w", f"-I{headers}", f"-Wl,--version-script={version_script}"
    run("gcc", *flags, "-o", output / LIBRARY, *sources)
    for name in names - {LIBRARY}:
        (output / name).symlink_to(LIBRARY)


if __name__ == "__main__":
    build_library(*map(Path, sys.argv[1:]))
