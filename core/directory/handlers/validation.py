"""Length limits for text from clients (see Limits in protocol.md).

The directory keeps such text in records, holds, waiters and stored refusals.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from attrs import fields

from pinfold.core.commands import Create, Purge
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.errors import Refusal
from pinfold.core.ids import NodeName


@cache
def _text_fields_of(kind: Any) -> tuple[str, ...]:
    return (
        ()
        if kind is Purge
        else tuple(
            [
                attribute.name
                for attribute in fields(kind)
                if attribute.type in ("str", "NodeName", str, NodeName)
            ]
        )
    )


def check_text_lengths(config: DirectoryConfig, message: Any) -> Refusal | None:
    """Refuse a command or query with an overlong text field, or return None.

    `creation.check_spec` and `purging.handle_purge` check the names in a cache key.
    """
    limit = config.key_chars_max
    for name in _text_fields_of(message.__class__):
        if len(getattr(message, name)) > limit:
            return _refuse_too_long(name, limit)
    if isinstance(message, Create):
        spec = message.spec
        layout = message.spec.key.layout
        if (
            len(spec.key.root + spec.sequence + spec.checksum + layout.dtype + layout.order)
            + len(layout.shape)
            > limit
        ):
            return _refuse_too_long("root, sequence, checksum name and layout", limit)
        if message.names and max([len(prefix + root) for prefix, _, root in message.names]) > limit:
            return _refuse_too_long("a chunk's prefix and root", limit)
        if spec.block_ids and sum(map(len, spec.block_ids)) > (
            block_ids_limit := max(limit, config.name_chars_max * len(spec.sizes))
        ):
            return _refuse_too_long("block_ids", block_ids_limit)
    return None


def _refuse_too_long(field_name: str, limit: int) -> Refusal:
    return Refusal(
        "TooLarge", f"{field_name} may have at most {limit} characters", check="key_chars_max"
    )
