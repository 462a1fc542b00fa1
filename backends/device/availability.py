"""Decides once for each device whether the device path works there."""

from __future__ import annotations

import logging
from hashlib import shake_128
from threading import Lock
from typing import Any, Final

import numpy as np

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.device import are_kernels_on
from pinfold.backends.device.copier import (
    BUFFER_BYTES,
    FREE_BYTES_MIN,
    BlockCopy,
    DeviceCopier,
    HostRange,
)
from pinfold.backends.device.driver import DevicePathError, Driver
from pinfold.backends.device.segments import Segments, pack_bounds

CHECKSUM: Final = "xxh3"
"""The only algorithm that the kernels compute."""
UNSUPPORTED_LAYOUT: Final = (
    "a block is too small or too large, has short contiguous runs, or is not on one GPU"
)
LOG: Final = logging.getLogger(__name__)
TEST_LENGTHS: Final = ((16_384, 24_576), (1_001, 35_000))
"""The segments of two blocks. Both reach the unrolled walk, and the second is not aligned."""
TEST_BUFFER_BYTES: Final = 2**17

_copiers: Final[dict[Any, DeviceCopier | None]] = {}
_logged_reasons: Final[set[str]] = set()
_lock: Final = Lock()


def log_fallback(reason: str) -> None:
    """Log once why the path through host memory serves."""
    if reason not in _logged_reasons:
        _logged_reasons.add(reason)
        LOG.warning("pinfold: device copies are slower, through host memory, because %s", reason)


class FallbackOnError:
    """Logs and suppresses a `DevicePathError`. The code behind the `with` block takes over."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, DevicePathError):
            log_fallback(str(error))
        return isinstance(error, DevicePathError)


def get_device_copier(device: Any) -> DeviceCopier | None:
    """Return a CUDA device's copier, or None. The first call compiles and tests the kernels."""
    if not are_kernels_on():
        return None
    with _lock:
        if device not in _copiers:
            try:
                _copiers[device] = _open_copier(device)
            except Exception as error:  # noqa: BLE001  # Triton's compiler raises many kinds
                _copiers[device] = None
                summary = f"{type(error).__name__}: {error}".partition("\n")[0]
                log_fallback(f"the self-test on {device} has failed: {summary}")
        return _copiers[device]


def _open_copier(device: Any) -> DeviceCopier:
    driver = Driver(device)
    tested = DeviceCopier(driver, TEST_BUFFER_BYTES, free_bytes_min=0)
    for lengths in TEST_LENGTHS:
        _test_round_trip(tested, lengths)
    return DeviceCopier(driver, BUFFER_BYTES, FREE_BYTES_MIN)


def _test_round_trip(copier: DeviceCopier, lengths: tuple[int, int]) -> None:
    """Upload a block and a damaged copy into two swapped segments, and download them."""
    size = sum(lengths)
    data = shake_128(b"pinfold self-test").digest(size)
    [checksum] = compute_checksums(CHECKSUM, [data])
    with copier.driver.activate():
        host = copier.driver.allocate_page_locked(size).numpy()
        # Work that is queued on the caller's stream may still use memory that torch gives it.
        with copier.driver.use_stream(stream := copier.driver.make_stream()):
            memory = copier.driver.allocate_on_device(size)
        copier.driver.record_event(stream).synchronize()
    segments = Segments(memory.data_ptr() + np.array([lengths[1], 0]), pack_bounds(lengths))
    block = BlockCopy([HostRange(host.ctypes.data, size, region=0)], segments, checksum)

    host[:] = np.frombuffer(data, np.uint8)
    is_accepted = copier.upload([block]) == [True]
    host[size // 2] ^= 1
    is_damage_refused = copier.upload([block]) == [False]
    if not (is_accepted and is_damage_refused and copier.download([block]) == [checksum]):
        raise DevicePathError("the device's checksum differs from the host's")
    if host.tobytes() != data:
        raise DevicePathError("a block has changed in an upload and a download")
    # A reused buffer may still have those bytes from the upload, but never in the memory's order.
    in_order = Segments(memory.data_ptr() + np.array([0, lengths[0]]), pack_bounds(lengths))
    copier.download([BlockCopy(block.host, in_order)])
    if host.tobytes() != data[lengths[0] :] + data[: lengths[0]]:
        raise DevicePathError("a download does not read the device's memory")
