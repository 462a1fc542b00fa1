"""The SHA-256 hashes of tensors. A later process finds them by the tensors' checksums."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import torch

from pinfold.backends.checksums import start_xxh3_128
from pinfold.backends.tensors import Streams
from pinfold.engines.identity import fingerprints
from pinfold.engines.identity.model import LOG
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

REMEMBERED_BYTES_MIN: Final = 64 * 1_024
"""A smaller tensor is hashed faster than its entry is read."""
SHA256_DIGITS: Final = 64
THREADS: Final = 4


def hash_tensors(tensors: Sequence[Any], checksums: Sequence[str], *, remembers: bool) -> list[str]:
    """Return each tensor's hash, and download only those whose checksum has no entry.

    With `remembers`, the new hashes get entries.
    """
    entries = _find_entries(tensors, checksums)
    digests = [""] * len(tensors)
    for number, entry in entries.items():
        digests[number] = fingerprints.read_fingerprint(entry, SHA256_DIGITS)
    unknown = [number for number, digest in enumerate(digests) if not digest]
    Streams(tensors).wait()  # the threads download on other streams
    with ThreadPoolExecutor(THREADS) as threads:
        computed = threads.map(hash_tensor, [tensors[number] for number in unknown])
        for number, digest in zip(unknown, computed, strict=True):
            digests[number] = digest
    if remembers and (new := [number for number in unknown if number in entries]):
        # A write since the checksum must not give its bytes the name of others for good.
        repeated = compute_tensor_checksums([tensors[number] for number in new])
        _save_entries(
            {
                entries[number]: digests[number]
                for number, checksum in zip(new, repeated, strict=True)
                if checksum == checksums[number]
            }
        )
    return digests


def hash_tensor(tensor: Any) -> str:
    hasher = sha256(_describe_format(tensor).encode())
    hasher.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy())
    return hasher.hexdigest()


def _describe_format(tensor: Any) -> str:
    return f"{tensor.dtype} {tuple(tensor.shape)}"


def _find_entries(tensors: Sequence[Any], checksums: Sequence[str]) -> dict[int, Path]:
    """Return the file of each large tensor, by its number. The file need not exist."""
    names = {
        number: start_xxh3_128(f"{_describe_format(tensor)} {checksum}".encode()).hexdigest()
        for number, (tensor, checksum) in enumerate(zip(tensors, checksums, strict=True))
        if tensor.nbytes >= REMEMBERED_BYTES_MIN
    }
    try:
        return {
            number: fingerprints.find_fingerprint_folder() / "tensors" / name
            for number, name in names.items()
        }
    except RuntimeError as error:  # the user has no home folder
        _warn_of_unusable_folder(error)
        return {}


def _save_entries(digests: dict[Path, str]) -> None:
    try:
        for entry, digest in digests.items():
            entry.parent.mkdir(parents=True, exist_ok=True)
            entry.write_text(digest, encoding="ascii")
    except OSError as error:
        _warn_of_unusable_folder(error)


def _warn_of_unusable_folder(error: Exception) -> None:
    LOG.warning(
        "pinfold: each process hashes the weights itself: %s; set XDG_CACHE_HOME to a writable "
        "folder",
        error,
    )
