"""The rules about the types of everything that a step sends or stores."""

from __future__ import annotations

from pinfold.core import effects
from pinfold.core.effects import Ready
from pinfold.core.plain import PlainError, pack, unpack
from pinfold.verify.promises.rules import require


def check_message_types(ready: Ready) -> None:
    """WIRE-1: every field of a message or storage operation has its declared type."""
    messages = [each.message for each in ready.send] + [each.message for each in ready.reply]
    for value in (*messages, *ready.transfer):
        error = _find_encoding_error(value)
        require(error is None, "WIRE-1", "{} is malformed: {}", value, error)


def check_record_types(ready: Ready) -> None:
    """WIRE-1: every field of a stored record has its declared type."""
    for table, _, record in ready.persist:
        if record and table not in (effects.META, effects.ANSWERS):
            error = _find_encoding_error(record)
            require(error is None, "WIRE-1", "{} is malformed: {}", record, error)


def _find_encoding_error(value: object) -> Exception | None:
    try:
        unpack(type(value), pack(value))
    except (PlainError, TypeError, AttributeError, ValueError, KeyError) as error:
        return error
    return None
