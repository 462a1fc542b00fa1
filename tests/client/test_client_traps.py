"""Mistakes that a caller could otherwise not notice: a refused batch, and a view that has ended."""

import gc
import pickle
import weakref
from contextlib import suppress

import pytest

import pinfold

KEYS = [pinfold.Key("t", "m", "1", pinfold.Layout(), str(number), 1) for number in range(3)]


def test_permanent_refusal_in_a_batch_is_logged_once(connection_type, caplog):
    with connection_type.open_local_cache("1MiB") as cache:
        cache.get_many(KEYS)  # a miss is no mistake
        assert not caplog.records
        for _ in range(2):
            results = cache.put_many([(key, [bytes(2**21)]) for key in KEYS])
            assert {each.refusal.reason for each in results} == {"TooLarge"}
    (record,) = caplog.records
    assert "TooLarge" in record.getMessage()


@pytest.mark.parametrize("raises", [False, True])
def test_blocks_of_an_ended_view_are_unusable(connection_type, raises):
    with connection_type.open_local_cache("1MiB") as cache:
        cache.put_cache(KEYS[0], [b"kv"])
        with suppress(ArithmeticError), cache.view(KEYS[0]) as got:
            assert got.data[0] == b"kv"
            if raises:
                raise ArithmeticError
        with pytest.raises(ValueError, match="released"):
            bytes(got.data[0])


@pytest.mark.parametrize("use", [memoryview.release, pickle.PickleBuffer])
def test_end_of_a_view_never_raises(use):
    """A `PickleBuffer` borrows the block, which then refuses its release."""
    with pinfold.LocalCache("1MiB") as cache:
        cache.put_cache(KEYS[0], [b"kv"])
        with cache.view(KEYS[0]) as got:
            _borrower = use(got.data[0])


def test_memory_stays_mapped_while_a_released_block_exists():
    """`torch.frombuffer` keeps only the block and its address."""
    with pinfold.LocalCache("1MiB") as cache:
        cache.put_cache(KEYS[0], [b"kv"])
        with cache.view(KEYS[0]) as got:
            mapping = weakref.ref(got.data[0].obj)
    del cache
    gc.collect()
    assert mapping() is not None
    del got
    gc.collect()
    assert mapping() is None
