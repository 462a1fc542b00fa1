"""An implementation of `Files` on an application's key-value store.

A block file is split into values of at most 1 MiB, because a run can exceed a store's largest
value, and because a store without ranged reads would return a whole run for each short hit.

    NAME      the *head*: the file's size (u64), that field's CRC-32 (u32), and the first 128 KiB
    NAME/N    the *parts*, from N = 0: each further MiB

The head is put last and deleted first, so it publishes the file atomically. Parts without a head
are listed as an unpublished file, and are freed like one. Other names, such as the mark, are plain
values. These sizes belong to the stored format.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from pinfold.backends.tier import (
    BlobStore,
    TierCorrupt,
    TierError,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers.files import MARK_NAME, translate_os_errors
from pinfold.backends.tiers.filetier import parse_file_name, partial_file_name
from pinfold.backends.tiers.staged import StagedFiles
from pinfold.backends.tiers.timed_calls import TimedCalls

R = TypeVar("R")
HEAD_BYTES: Final = 128 << 10
"""Enough for most headers, so that a scan reads little of a store without ranged reads."""
PART_BYTES: Final = 1 << 20
_SIZE_FIELDS: Final = struct.Struct("<QI")
_PART_KEY: Final = re.compile(r"(c[\d.]+\.blocks\d*)/(\d{1,7})")


def _encode_size(size: int) -> bytes:
    return _SIZE_FIELDS.pack(size, zlib.crc32(size.to_bytes(8, "little")))


def _count_parts(size: int) -> int:
    return len(range(HEAD_BYTES, size, PART_BYTES))


def _split_range(name: str, offset: int, length: int) -> Iterator[tuple[str, int, int]]:
    """Yield the key, the start and the length of each piece of a file's range."""
    end = offset + length
    while offset < end:
        if offset < HEAD_BYTES:
            count = min(end, HEAD_BYTES) - offset
            yield name, _SIZE_FIELDS.size + offset, count
        else:
            part, start = divmod(offset - HEAD_BYTES, PART_BYTES)
            count = min(end - offset, PART_BYTES - start)
            yield f"{name}/{part}", start, count
        offset += count


class BlobFiles(StagedFiles):
    """The files in `store`. Every failure or hang of the store becomes a `TierError`."""

    def __init__(self, store: BlobStore) -> None:
        super().__init__(type(store).__name__)
        self.store = store
        self._calls = TimedCalls()
        self._is_closed = False
        self._listed_parts: dict[str, int] = {}
        """The number of parts of each file that had no head in the last listing."""
        self._changing_parts: dict[str, int] = {}
        """The same for the files that this process has begun to put or to delete."""

    def _call(self, action: str, function: Callable[[], R], **options: Any) -> R:
        if self._is_closed:
            raise TierRefused(f"this {self.directory} is closed")
        try:
            return self._calls.run(function, **options)
        except (TierFull, MemoryError):
            raise
        except Exception as error:  # the store may raise those of any library
            text = f"{self.directory}.{action}: {type(error).__name__}: {error}"
            raise TierIo(text[:500], definite="changes" not in options) from error

    def _fetch(self, method: str, key: str, *arguments: int) -> bytes | None:
        action = f"{method}({key!r})"
        value = self._call(action, partial(getattr(self.store, method), key, *arguments))
        if value is None:
            return None
        if not isinstance(value, bytes | bytearray | memoryview):
            kind = type(value).__name__
            raise TierIo(f"{self.directory}.{action} returned {kind}: return bytes or None")
        return bytes(value)

    def _read_value(self, key: str, start: int, length: int) -> memoryview | None:
        """Return a range of a value, which may be cut short, or None if the key is missing."""
        if hasattr(self.store, "get_range"):
            piece = self._fetch("get_range", key, start, length)
            # Some stores, such as Redis, return an empty range for a missing key.
            if piece:
                return memoryview(piece)[:length]
        value = self._fetch("get", key)
        return None if value is None else memoryview(value)[start : start + length]

    def _delete(self, key: str) -> None:
        self._call(f"delete({key!r})", partial(self.store.delete, key), changes=key)

    def put_object(self, name: str, content: bytes = b"") -> None:
        self._call(f"put({name!r})", partial(self.store.put, name, content), changes=name)

    def marked(self) -> str:
        return (self._fetch("get", MARK_NAME) or b"").decode("utf-8", "replace").strip()

    def _make_missing_ownership_marker_error(self) -> TierIo:
        return TierIo(
            f"{self.directory} has no ownership marker. Check that it has its data. To use it as "
            f"it is, put {self.owner!r} under the key {MARK_NAME!r}"
        )

    def renew(self, name: str) -> None:
        if (content := self._fetch("get", name)) is not None:
            self.put_object(name, content)

    def walk(self, prefix: str | None = None) -> Generator[str, None, None]:
        names, part_counts = self._list_keys()
        if prefix:
            yield from (name for name in names if name.startswith(f"{prefix}/"))
            return
        self._listed_parts = {name: part_counts[name] for name in part_counts.keys() - names}
        headless = filter(None, map(parse_file_name, self._listed_parts))
        names.update([partial_file_name(each.copy) for each in headless], list(self.staged))
        yield from sorted(names)

    def _list_keys(self) -> tuple[set[str], dict[str, int]]:
        """Return the keys other than those of parts, and the number of parts by file."""
        names: set[str] = set()
        part_counts: dict[str, int] = {}
        listed = 0

        def collect_keys() -> None:
            nonlocal listed
            for each in self.store.keys():  # noqa: SIM118  # it is not a mapping
                listed += 1
                key = each.decode("utf-8", "replace") if isinstance(each, bytes) else each
                if match := _PART_KEY.fullmatch(key):
                    name, part = match.groups()
                    part_counts[name] = max(part_counts.get(name, 0), int(part) + 1)
                else:
                    names.add(key)

        self._call("keys()", collect_keys, progress=lambda: listed)
        return names, part_counts

    def exists(self, name: str) -> bool:
        return self._fetch("get", name) is not None

    def size(self, name: str) -> int:
        """Return the length of the head, because callers only ask whether a file is there."""
        with self._translate_lookup_errors(name):
            return len(self._read_head(name, 0))

    def start(self, name: str, length: int) -> tuple[bytes, int]:
        with self._translate_lookup_errors(name):
            head = self._read_head(name, length)
        return bytes(head[_SIZE_FIELDS.size :]), self._decode_size(name, head, length)

    def _read_head(self, name: str, length: int) -> memoryview:
        """Return the size fields of a file, and up to `length` bytes from its start."""
        head = self._read_value(name, 0, _SIZE_FIELDS.size + length)
        if head is None:
            raise TierLost(f"{self.directory} has no key {name!r}")
        return head

    def _decode_size(self, name: str, head: memoryview, length: int) -> int:
        size = int.from_bytes(head[:8], "little")
        is_whole = len(head) == _SIZE_FIELDS.size + min(size, length)
        if not is_whole or head[: _SIZE_FIELDS.size] != _encode_size(size):
            raise TierCorrupt(f"the value of {name!r} in {self.directory} is damaged")
        return size

    def _read_published(self, name: str, offset: int, length: int) -> bytes | memoryview:
        pieces = []
        for key, start, count in _split_range(name, offset, length):
            piece = self._read_value(key, start, count)
            if piece is None or len(piece) < count:
                self._read_head(name, 0)  # raises TierLost if the file has been deleted
                raise TierCorrupt(f"the value of {key!r} in {self.directory} is missing or short")
            pieces.append(piece)
        return b"".join(pieces)

    def rename(self, old: str, new: str) -> None:
        file = self.staged[old]
        with translate_os_errors(f"staging {old} in TMPDIR"):
            size = file.seek(0, 2)
            file.seek(0)
            head = _encode_size(size) + file.read(HEAD_BYTES)
            for part in range(_count_parts(size)):
                self._changing_parts[new] = part + 1  # a put that fails may still take effect
                self.put_object(f"{new}/{part}", file.read(PART_BYTES))
        self.put_object(new, head)
        self._changing_parts.pop(new, None)
        self.discard_staged(old)

    def remove(self, name: str) -> bool:
        parsed = parse_file_name(name)
        count = self._find_part_count(name) if parsed and parsed.is_published else 0
        self._changing_parts[name] = count  # without the head, a retry needs this
        self._delete(name)
        for part in range(count):
            self._delete(f"{name}/{part}")
        self._changing_parts.pop(name, None)
        return True

    def _find_part_count(self, name: str) -> int:
        try:
            return _count_parts(self._decode_size(name, self._read_head(name, 0), 0))
        except TierLost:
            return max(self._changing_parts.get(name, 0), self._listed_parts.get(name, 0))
        except TierCorrupt:
            _, part_counts = self._list_keys()
            return part_counts.get(name, 0)

    def list_headless_files(self) -> list[str]:
        """Return the files of which the last listing found only parts."""
        return sorted(self._listed_parts)

    def close(self) -> None:
        super().close()
        if close := getattr(self.store, "close", None):
            with suppress(TierError):  # each put was durable when it returned
                self._call("close()", close)
        self._is_closed = True
        self._calls.close()
