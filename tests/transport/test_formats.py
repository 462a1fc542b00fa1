"""What is stored and what is sent have a number each. Who changes their shape without a new one makes others call it damage: a
directory took the healthy store of the version before for a broken one."""

from __future__ import annotations

from enum import Enum
from hashlib import blake2b
from typing import Any, get_args, get_type_hints

import attrs
import pytest

from pinfold.core import plain
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.transport.envelope import TYPES, VERSION, Envelope


def shape(hint: Any) -> str:
    """The form of a type in words that no version of Python spells in another way."""
    hint = plain.base_of(hint)
    members = plain.members_of(hint)
    if members is not None:
        return f"({' | '.join(sorted(map(shape, members)))})"
    if attrs.has(hint):
        return f"{hint.__name__}({', '.join([f'{name}: {shape(kind)}' for name, kind in plain.fields_of(hint)])})"
    if plain.is_named_tuple(hint):
        return f"({', '.join(map(shape, get_type_hints(hint).values()))})"
    if isinstance(hint, type) and issubclass(hint, Enum):
        return f"{hint.__name__}({', '.join([f'{member.name}={member.value}' for member in hint])})"
    return f"{getattr(hint, '__name__', hint)}[{', '.join(map(shape, get_args(hint)))}]"


@pytest.mark.parametrize(
    ("name", "number", "kinds", "recorded"),
    [
        ("FORMAT", FORMAT, RECORD_TYPES, (6, "eeb3ed4f3382a7ed")),
        ("VERSION", VERSION, {"": Envelope} | TYPES, (8, "61c82b01b99516d1")),
    ],
)
def test_another_shape_has_another_number(name: str, number: int, kinds: dict[str, Any], recorded: tuple[int, str]) -> None:
    text = "\n".join(f"{word} {shape(kind)}" for word, kind in sorted(kinds.items()))
    found = blake2b(text.encode(), digest_size=8).hexdigest()
    assert (number, found) == recorded, f"the shape has changed: raise {name}, and write down here what it is now"
