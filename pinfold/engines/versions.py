"""Startup checks that an engine still has the internal names that its adapter relies on.

Engines rename them often. An adapter that skipped a missing name could share wrong KV.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib import metadata
from operator import attrgetter
from typing import Any


@contextmanager
def explain_import_errors(
    engine: str, distribution: str, tested: Collection[str]
) -> Iterator[None]:
    """Add the engine's installed and tested versions to an ImportError."""
    try:
        yield
    except ImportError as error:
        try:
            problem = f"cannot use {engine} {metadata.version(distribution)}"
        except metadata.PackageNotFoundError:
            problem = f"{engine} is not installed"
        raise type(error)(
            f"pinfold: {problem}: {error}; install a tested version: {', '.join(tested)}",
            name=error.name,
        ) from error


def describe_unsupported(engine: str, reason: str, tested: Collection[str] = ()) -> str:
    """Return the message that refuses an engine. Without `tested`, it points to the docs."""
    versions = f": {', '.join(tested)}" if tested else " (docs/engines/)"
    return f"pinfold: {engine} is not supported: {reason}; install a tested version{versions}"


def require_attributes(engine: str, source: Any, *names: str, tested: Collection[str] = ()) -> None:
    """Raise RuntimeError unless `source` has all these attributes. A name may contain dots."""
    if missing := [name for name in names if not _has_attribute(source, name)]:
        owner = getattr(source, "__name__", type(source).__name__)
        reason = f"{owner} has no {', '.join(missing)}"
        raise RuntimeError(describe_unsupported(engine, reason, tested))


def _has_attribute(source: Any, name: str) -> bool:
    try:
        attrgetter(name)(source)
    except AttributeError:
        return False
    return True


def read_identity_fields(
    engine: str,
    source: Any,
    *names: str,
    optional: Collection[str] = (),
    tested: Collection[str] = (),
) -> dict[str, Any]:
    """Return the named attributes that are not None, or nothing if `source` is None.

    Raises RuntimeError if one of `names` is missing. Only `optional` ones may be.
    """
    if source is None:
        return {}
    require_attributes(engine, source, *names, tested=tested)
    values = {name: getattr(source, name, None) for name in (*names, *optional)}
    return {name: value for name, value in values.items() if value is not None}
