"""Page-locking of host memory, on a double of the driver's library."""

import ctypes
import mmap
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, Lock
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

from pinfold.backends.device import driver, registration
from pinfold.backends.device.driver import DevicePathError, Driver
from pinfold.backends.device.registration import Registration
from tests.support.cuda_double import FakeGpu
from tests.support.device_path import DEVICE, RELAXED, FakeDriverLibrary
from tests.support.waiting import WAIT_S

RANGES = [(0, 100)]


@pytest.fixture(name="library")
def library_fixture(monkeypatch):
    library = FakeDriverLibrary(gpu := FakeGpu(monkeypatch))
    loaders = dict.fromkeys(["PyDLL", "CDLL"], lambda _: library.calls)
    monkeypatch.setattr(driver, "ctypes", SimpleNamespace(**vars(ctypes) | loaders))
    yield library
    assert gpu.broken_rules == []


@pytest.fixture(name="no_threads")
def no_threads_fixture(monkeypatch):
    monkeypatch.setattr(registration, "Thread", Mock(side_effect=RuntimeError("no thread")))


def make_registration(device_driver, access=mmap.ACCESS_WRITE):
    mapping = memoryview(mmap.mmap(-1, mmap.PAGESIZE, access=access))
    return Registration(mapping, device_driver, data_offset=0)


def test_activation_restores_the_threads_context_and_capture_mode(library):
    with Driver(DEVICE).activate():
        assert vars(library._thread) == {"contexts": 1, "mode": RELAXED}
    assert vars(library._thread) == {"contexts": 0, "mode": 0}


@pytest.mark.usefixtures("no_threads")
@pytest.mark.parametrize("access", [mmap.ACCESS_READ, mmap.ACCESS_WRITE])
def test_registration_has_its_mappings_access_and_ends_without_a_thread(library, access):
    memory = make_registration(Driver(DEVICE), access)
    [located] = memory.locate(RANGES)
    assert library._regions == {located.address: mmap.PAGESIZE}
    memory.end_in_background()
    assert library._regions == {}


@pytest.mark.usefixtures("no_threads")
def test_forked_child_leaves_the_registration_alone(library, monkeypatch):
    memory = make_registration(Driver(DEVICE))
    memory.locate(RANGES)
    monkeypatch.setattr(registration, "os", SimpleNamespace(getpid=lambda: -1))
    memory.end_in_background()
    assert library._regions


def test_failed_registration_is_not_repeated():
    failing = MagicMock(register=Mock(side_effect=DevicePathError("CUDA error 801")))
    memory = make_registration(failing)
    for _ in range(2):
        with pytest.raises(DevicePathError, match="cannot be page-locked: CUDA error 801"):
            memory.locate(RANGES)
    assert failing.register.call_count == 1


def test_concurrent_readers_register_a_piece_once(library, monkeypatch):
    class ContendedLock:
        """A lock that both threads request before either gets it."""

        def __init__(self):
            self._barrier = Barrier(2, timeout=WAIT_S)
            self._lock = Lock()

        def __enter__(self):
            self._barrier.wait()
            self._lock.acquire()

        def __exit__(self, *_):
            self._lock.release()

    monkeypatch.setattr(registration, "Lock", ContendedLock)
    memory = make_registration(Driver(DEVICE))
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(memory.locate, [RANGES] * 2)
    assert first == second
    assert len(library._regions) == 1
