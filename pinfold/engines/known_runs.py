"""Where an engine's lookups have found runs, so that later ones can name one chunk per run.

This is only a hint. The route to a run's named chunk proves that the run has the omitted ones.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from itertools import pairwise
from threading import Lock
from typing import Final

from pinfold.client.chains import LOOKUP_MAX

KNOWN_CHUNKS_MAX: Final = 65_536
"""Several times what a device holds."""
OMITTED_CHUNKS_MIN: Final = 16
"""Fewer are not worth the second lookup that an outdated hint costs."""


class KnownRuns:
    """The chunks that were last found in one run with their predecessors. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._joined = OrderedDict[bytes, None]()

    def update(self, chain: Sequence[bytes], joined: Sequence[bytes]) -> None:
        """Remember `joined`, and forget the chain's other chunks."""
        with self._lock:
            for chunk in chain:
                self._joined.pop(chunk, None)
            self._joined.update(dict.fromkeys(joined))
            while len(self._joined) > KNOWN_CHUNKS_MAX:
                self._joined.popitem(last=False)

    def select_omitted(self, chain: Sequence[bytes], held: int) -> dict[bytes, bytes]:
        """Return the chunks to omit among the first `held`, each with the next one that is named.

        A chain's first chunk is always named.
        """
        if len(chain) > LOOKUP_MAX:
            return {}  # the directory restores no chain that it would refuse in one message
        omitted: dict[bytes, bytes] = {}
        for successor, chunk in pairwise(reversed(chain[1:held])):
            if successor in self._joined:
                omitted[chunk] = omitted.get(successor, successor)
        return omitted if len(omitted) >= OMITTED_CHUNKS_MIN else {}
