"""Tracking of the chunks that an adapter has reported as stored.

Polling the directory detects their removal.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from threading import Event, RLock, Thread
from typing import Any, Final, NamedTuple

from pinfold.core.ids import GroupId
from pinfold.engines.chunks import Chunks

POLL_S: Final = 1.0
POLL_CHUNKS: Final = 1_024
Listener = Callable[[list[Any], list[int]], None]
"""A callback that receives the engine's names of some chunks, and their sizes in bytes."""


class Entry(NamedTuple):
    group: GroupId
    size_bytes: int
    other_shards: tuple[GroupId, ...] = ()
    """Further groups without which the chunk cannot be loaded."""


class Inventory:
    """A set of stored chunks that reports each change to the `stored` or `removed` callback.

    For any one chunk, the two callbacks alternate. The oldest chunks beyond `limit` are reported as
    removed.
    """

    def __init__(self, chunks: Chunks, limit: int, stored: Listener, removed: Listener) -> None:
        self._chunks = chunks
        self._limit = limit
        self._stored = stored
        self._removed = removed
        self._entries = OrderedDict[Any, Entry]()
        self._unpolled: list[Any] = []
        self._lock = RLock()  # also held during the callbacks, to keep them in order
        self._closed = Event()
        self._thread = Thread(target=self._poll_until_closed, name="pinfold-inventory", daemon=True)
        self._thread.start()

    def __len__(self) -> int:
        return len(self._entries)

    def add_stored_chunks(self, entries: Mapping[Any, Entry]) -> int:
        """Record stored chunks. Returns the total size of those that are new."""
        with self._lock:
            new = {
                name: entry.size_bytes
                for name, entry in entries.items()
                if name not in self._entries
            }
            for name, entry in entries.items():
                self._entries[name] = entry._replace(
                    size_bytes=self._entries.pop(name, entry).size_bytes
                )
            if new:
                self._stored(list(new), list(new.values()))
            self.remove_entries(
                dict(islice(self._entries.items(), max(0, len(self._entries) - self._limit)))
            )
        return sum(new.values())

    def get_tracked_entries(self, names: Iterable[Any]) -> dict[Any, Entry]:
        with self._lock:
            return {name: self._entries[name] for name in names if name in self._entries}

    def remove_entries(self, entries: Mapping[Any, Entry]) -> None:
        """Drop entries from `get_tracked_entries`, except for chunks stored again since."""
        with self._lock:
            names = [name for name, entry in entries.items() if self._entries.get(name) is entry]
            if names:
                self._removed(names, [self._entries.pop(name).size_bytes for name in names])

    def clear(self) -> None:
        """Report every chunk as removed."""
        self.remove_entries(self._entries)

    def drop_missing_chunks(self) -> None:
        """Check that the next batch of chunks still exists, and remove those that do not.

        Nothing is removed while the directory is unreachable.
        """
        with self._lock:
            self._unpolled = self._unpolled or list(reversed(self._entries))
            batch = self.get_tracked_entries(self._unpolled[-POLL_CHUNKS:])
            del self._unpolled[-POLL_CHUNKS:]
        shards = [
            (name, group)
            for name, entry in batch.items()
            for group in (entry.group, *entry.other_shards)
        ]
        present = self._chunks.peek([group for _, group in shards])
        if present is not None:
            results = zip(shards, present, strict=True)
            self.remove_entries({name: batch[name] for (name, _), found in results if not found})

    def _poll_until_closed(self) -> None:
        while not self._closed.wait(POLL_S):
            self.drop_missing_chunks()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
