"""Parsing of a shared store's location, and opening of the store."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from pinfold.settings.units import ParseError

if TYPE_CHECKING:
    from pinfold.backends.tiers.shared import SharedStore


def parse_store_location(text: str) -> Path | str:
    """Return a folder as a path, or a bucket as a canonical URL. Raises ValueError."""
    if not re.match(r"(?i)s3:|[a-z][a-z0-9+]*://", text):
        return Path(os.path.expanduser(text))
    match = re.fullmatch(
        r"(?ai)s3://([\w.-]{3,255}(/(?!\.\.?(/|$))([\w.=+@:-]|\{cell})+)*)/*", text
    )
    if match is None:
        raise ParseError(
            text,
            "URL",
            "write a bucket as s3://BUCKET/PREFIX, in letters, digits and -_. and set "
            "AWS_ENDPOINT_URL",
        )
    return f"s3://{match[1]}"


def open_shared_store(path: Path | str, *, compress: bool = False) -> SharedStore:
    """Open the shared store in a folder or an S3 bucket. Raises TierError."""
    if not str(path).startswith("s3://"):
        from pinfold.backends.tiers.remote import RemoteDirectoryStore

        return RemoteDirectoryStore(Path(path), compress=compress)
    from pinfold.backends.tiers.bucket import BucketStore

    return BucketStore(str(path), compress=compress)
