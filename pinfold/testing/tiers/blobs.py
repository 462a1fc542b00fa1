"""Checks of the contract of `BlobStore`, and direct access to a store's values for other tests.

The checks use keys of the forms that pinfold uses. Each needs an empty store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from itertools import islice
from random import Random
from typing import Final

from pinfold.backends.tier import BlobStore
from pinfold.backends.tiers.blob_files import PART_BYTES
from pinfold.backends.tiers.blobs import PERMIT_PREFIX

LISTED_KEYS: Final = 5_100
"""More than a page of a listing, which has 1,000 or 5,000 keys in common services."""
DELETED_KEYS: Final = 50
"""How many keys are deleted during a listing."""
REPLACEMENTS: Final = 50
BLOCKED_S: Final = 1.0
"""How long a paused listing waits for a writer. A store may block writers meanwhile."""
_HEAD: Final = "c0.1.0.blocks"
_LONG_PERMIT: Final = f"{PERMIT_PREFIX}65535/{2**63}/0123456789abcde"
_RELATED_KEYS: Final = (
    f"{_HEAD}/1",
    _HEAD,
    f"{_HEAD}/10",
    f"{_HEAD}2",
    "c0.1.0.part",
    "fence.0/1",
    "fence.0/12",
    f"{_LONG_PERMIT}0",
    f"{_LONG_PERMIT}1",
    "mark",
)
"""Keys that are the prefix or the folder of others, are nested, or differ only at their end."""


def check_values(store: BlobStore) -> None:
    """Require that each value replaces the previous one, and is returned exactly."""
    largest = Random(0).randbytes(PART_BYTES)
    for value in (b"", largest, b" \0text\r\n\0 ", b"", b"1", bytes(range(256))):
        store.put(_HEAD, value)
        _require_contents(store, {_HEAD: value}, f"after a put of {len(value):,} bytes")


def check_related_keys(store: BlobStore) -> None:
    """Require that a put or a deletion affects its own key, and no other."""
    expected: dict[str, bytes] = {}
    for key in _RELATED_KEYS:
        store.delete(key)  # a missing key is not an error
        expected[key] = key.encode()
        store.put(key, expected[key])
        _require_contents(store, expected, f"after the put of {key!r}")
    for key in _RELATED_KEYS:
        value = expected.pop(key)
        store.delete(key)
        _require_contents(store, expected, f"after the deletion of {key!r}")
        expected[key] = value
        store.put(key, value)


def check_visibility(writer: BlobStore, reader: BlobStore) -> None:
    """Require that `reader` sees each change of `writer`, whatever it has read before."""
    for key in (_HEAD, "fence.0/1"):
        _require_contents(reader, {}, "at the start")
        for value in (b"first", b"other"):
            writer.put(key, value)
            _require_contents(reader, {key: value}, f"after another node's put of {key!r}")
        writer.delete(key)
        _require_contents(reader, {}, f"after another node's deletion of {key!r}")
        # A store that remembers its own calls could skip these.
        for _ in range(2):
            reader.put(key, b"again")
            _require_contents(writer, {key: b"again"}, f"after a repeated put of {key!r}")
            writer.delete(key)
        writer.put(key, b"last")
        reader.delete(key)
        _require_contents(writer, {}, f"after another node's deletion of {key!r}")


def check_durability(store: BlobStore, reopen: Callable[[], BlobStore]) -> None:
    """Require that puts, replacements and deletions outlast the store's handle."""
    for key in _RELATED_KEYS:
        store.put(key, b"first")
    expected = dict.fromkeys(_RELATED_KEYS[::2], b"")
    for key in _RELATED_KEYS:
        if key in expected:
            store.put(key, b"")
        else:
            store.delete(key)
    _require_contents(reopen(), expected, "after the store was opened again")


def check_atomic_puts(store: BlobStore) -> None:
    """Require that a read during a replacement returns the old value or the new one."""
    values = [b"a" * PART_BYTES, b"b" * (PART_BYTES // 2)]
    store.put(_HEAD, values[0])

    def replace_value() -> None:
        for number in range(REPLACEMENTS):
            store.put(_HEAD, values[number % 2])

    for _ in _repeat_during(replace_value):
        value = store.get(_HEAD)
        is_whole = value is not None and bytes(value) in values
        assert is_whole, f"`put` is not atomic: a concurrent `get` returned {_describe(value)}"


def check_long_listing(store: BlobStore) -> None:
    """Require that a listing of many keys is complete, also while others are deleted."""
    keys = {f"c0.{number}.0.blocks{'/0' * (number % 2)}" for number in range(LISTED_KEYS)}
    for key in sorted(keys):
        store.put(key, b"value")
    _require_keys(list_keys(store), keys, f"of {LISTED_KEYS:,} keys")

    def delete_keys(deleted: list[str]) -> None:
        for key in deleted:
            store.delete(key)

    # The deletion of keys that it has passed shifts a listing that counts its position.
    listing = iter(store.keys())
    passed = _decode_keys(islice(listing, DELETED_KEYS))
    keys -= set(passed)
    with ThreadPoolExecutor(1) as thread:
        deletion = thread.submit(delete_keys, passed)
        wait([deletion], BLOCKED_S)
        rest = _decode_keys(listing)
    deletion.result()
    _require_keys(rest, keys, "that was paused while others were deleted")

    # The same can happen within `keys`, if it collects its pages before it returns.
    first = list(dict.fromkeys(list_keys(store)))[:DELETED_KEYS]
    keys -= set(first)
    for _ in _repeat_during(lambda: delete_keys(first)):
        _require_keys(list_keys(store), keys, "during the deletion of others")


def _repeat_during(work: Callable[[], None]) -> Iterator[None]:
    """Run `work` in another thread, and yield again and again until it has ended."""
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(work)
        yield
        # The pause lets a writer take a lock that it shares with readers.
        while not wait([running], 0.000_1).done:
            yield
    running.result()


def _require_keys(listed: list[str], expected: set[str], situation: str) -> None:
    missing = sorted(expected.difference(listed))
    if missing:
        raise AssertionError(
            f"a listing {situation} lacks {len(missing):,}, such as {missing[0]!r}"
        )


def _require_contents(store: BlobStore, expected: dict[str, bytes], situation: str) -> None:
    """Require that every way to read the store finds `expected`, and none of the other keys."""
    for key in _RELATED_KEYS:
        value = expected.get(key)
        _require_value(store.get(key), value, f"{situation}, `get({key!r})`")
        # pinfold reads no range that starts at a value's end, which some services refuse.
        if value != b"" and (get_range := getattr(store, "get_range", None)):
            size = len(value or b"")
            for start, length in ((0, 1), (size // 3, 3), (size // 2, size + 1)):
                piece = get_range(key, start, length)
                call = f"{situation}, `get_range({key!r}, {start}, {length})`"
                _require_value(piece or b"", (value or b"")[start : start + length], call)
    listed = list_keys(store)
    _require_keys(listed, set(expected), situation)
    if unknown := sorted(set(listed) - expected.keys()):
        raise AssertionError(f"a listing {situation} has {unknown[0]!r}, which does not exist")


def _require_value(value: object, expected: bytes | None, call: str) -> None:
    found = bytes(value) if isinstance(value, bytearray | memoryview) else value
    if found != expected:
        raise AssertionError(f"{call} returned {_describe(found)}, not {_describe(expected)}")


def _describe(value: object) -> str:
    return (
        f"{len(value):,} bytes ({value[:12]!r})" if isinstance(value, bytes) else f"{value!r:.40}"
    )


def _decode_keys(keys: Iterable[str | bytes]) -> list[str]:
    return [key.decode() if isinstance(key, bytes) else key for key in keys]


def list_keys(store: BlobStore) -> list[str]:
    return _decode_keys(store.keys())


def read_blobs(store: BlobStore) -> dict[str, bytes]:
    return {key: bytes(store.get(key) or b"") for key in list_keys(store)}


@contextmanager
def hide_blobs(store: BlobStore) -> Iterator[None]:
    """Delete all values, and put them back at the end."""
    saved = read_blobs(store)
    for key in saved:
        store.delete(key)
    yield
    for key, value in saved.items():
        store.put(key, value)
