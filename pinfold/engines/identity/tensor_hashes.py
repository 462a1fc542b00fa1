"""The SHA-256 hash of a tensor, which is looked up by a fast hash of all its bytes."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

import torch

from pinfold.backends.checksums import start_xxh3_128
from pinfold.engines.identity import fingerprints

REMEMBERED_BYTES_MIN: Final = 64 * 1_024
"""A smaller tensor is hashed faster than its entry is read."""
SHA256_DIGITS: Final = 64


class TensorHasher:
    """Hashes tensors, from any thread. With `remembers`, later processes get the results."""

    def __init__(self, *, remembers: bool) -> None:
        self._remembers = remembers
        self.failure: OSError | RuntimeError | None = None
        """Why a result could not be saved."""

    def hash_tensor(self, tensor: Any) -> str:
        header = f"{tensor.dtype} {tuple(tensor.shape)}".encode()
        data = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()

        def compute(algorithm: Callable[[bytes], Any]) -> str:
            hasher = algorithm(header)
            hasher.update(data)
            return str(hasher.hexdigest())

        if data.nbytes < REMEMBERED_BYTES_MIN:
            return compute(sha256)
        try:
            folder = fingerprints.find_fingerprint_folder() / "tensors"
        except RuntimeError as error:  # the user has no home folder
            self.failure = error
            return compute(sha256)
        entry = folder / compute(start_xxh3_128)
        if digest := fingerprints.read_fingerprint(entry, SHA256_DIGITS):
            return digest
        digest = compute(sha256)
        # A write between the two passes must not give these bytes the name of others for good.
        if self._remembers and compute(start_xxh3_128) == entry.name:
            try:
                folder.mkdir(parents=True, exist_ok=True)
                entry.write_text(digest, encoding="ascii")
            except OSError as error:
                self.failure = error
        return digest
