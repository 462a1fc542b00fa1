"""Revocable access to a node's slots, for sockets that send from them.

A transfer can stall for as long as its peer likes, so eviction cannot wait for it. The tier instead
recalls the loan before the slots get a new owner (USE-1). The rest of a read is then sent as
zeros, which fail the reader's checksum. A recall does not reach pages that the kernel already has
by reference (`Channel.send_by_reference`).
"""

from __future__ import annotations

from threading import Condition


class Loan:
    """The right to access the slots of one instance, from any thread, until it is recalled.

    Access them only inside `with loan as is_valid`, if `is_valid`, and without blocking.
    """

    def __init__(self) -> None:
        self._is_recalled = False
        self._users = 0
        self._changed = Condition()

    def __enter__(self) -> bool:
        with self._changed:
            self._users += 1
            return not self._is_recalled

    def __exit__(self, *exception: object) -> None:
        with self._changed:
            self._users -= 1
            if self._is_recalled:  # only a recall waits
                self._changed.notify_all()

    def recall(self) -> None:
        """End the loan, and wait for the accesses that have already begun."""
        with self._changed:
            self._is_recalled = True
            self._changed.wait_for(lambda: not self._users)


class LentBlock:
    """A block that is still in its slots, as views of their contiguous ranges."""

    def __init__(self, pieces: list[memoryview], loan: Loan) -> None:
        self.pieces = pieces
        self.loan = loan
        self._size = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        with self.loan as is_valid:
            return b"".join(self.pieces) if is_valid else bytes(self._size)
