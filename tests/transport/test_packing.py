"""Tests that `Packer` matches the plain form for every message and record type.

The two must also agree on mutated input.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from attrs import define, field
from hypothesis import given, settings

from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.ids import CopyId, Tier
from pinfold.core.plain import INT_MAX, PlainError, added_field, pack, unpack
from pinfold.packing import Dialect, Packer
from pinfold.testing.records import Sample
from pinfold.transport.envelope import TYPES
from tests.support.strategies import any_value


@define(frozen=True)
class Frozen:
    """A class whose fields cannot be assigned after construction."""

    ratio: float | None
    pairs: tuple[tuple[Tier, float], ...]
    copies: tuple[CopyId, ...]
    data: bytes = b""


def _even(_: Any, __: Any, value: int) -> None:
    if value % 2:
        raise ValueError(f"{value} is odd")


@define
class Picky:
    """A class whose constructor validates its field."""

    even: int = field(validator=_even)


KINDS = {kind.__name__: kind for kind in (*TYPES.values(), *RECORD_TYPES.values(), Sample, Frozen)}
WRONG = (
    None,
    True,
    0,
    7,
    -INT_MAX,
    -INT_MAX - 1,
    INT_MAX + 1,
    2**64 - 1,
    1.0,
    "",
    "x",
    b"",
    b"x",
    [],
    [1, 2],
    ["Pin", []],
    {"a": 1},
)


def spoilt(plain: Any) -> Iterator[Any]:
    """Yield every variant of `plain` with one element replaced, removed or appended."""
    yield from WRONG
    if isinstance(plain, list | tuple):
        yield [*plain, None]
        for at, part in enumerate(plain):
            yield [*plain[:at], *plain[at + 1 :]]
            yield from ([*plain[:at], wrong, *plain[at + 1 :]] for wrong in spoilt(part))


def said(decode: Any, data: Any) -> str:
    """Return the repr of the decoded value, or "refused".

    Unlike equality, a repr distinguishes an enum from its number and a named tuple from a tuple.
    """
    try:
        return repr(decode(data))
    except PlainError:
        return "refused"


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_a_packer_says_what_the_plain_form_says(kind: type) -> None:
    packer = Packer(kind)

    @settings(max_examples=5)
    @given(any_value(kind))
    def same(value: Any) -> None:
        data = packer.encode(value)
        assert data == msgspec.msgpack.encode(pack(value))
        assert packer.decode(data) == value
        for plain in spoilt(pack(value)):
            data = msgspec.msgpack.encode(plain)
            assert said(packer.decode, data) == said(
                lambda data: unpack(kind, msgspec.msgpack.decode(data)), data
            ), plain

    same()


def test_a_constructor_that_does_more_than_set_fields_is_asked() -> None:
    packer = Packer(Picky)
    assert packer.decode(packer.encode(Picky(2))) == Picky(2)
    with pytest.raises(PlainError, match="1 is odd"):
        packer.decode(msgspec.msgpack.encode([1]))


def test_a_refusal_names_the_field() -> None:
    small = Sample("n", b"", 1, 1.0, True, CopyId(0, 1, 2))
    plain = list(pack(small))
    plain[5] = (0, "1", 2)
    with pytest.raises(
        PlainError, match=r"^Sample\.copy: expected an integer of at most 63 bits, got '1'$"
    ):
        Packer(Sample).decode(msgspec.msgpack.encode(plain))


@pytest.mark.parametrize(
    "data", [b"", b"\xc1", b"\x91" * 100_000, b"\xdd\xff\xff\xff\xff", b"\x91\xa1\xff"]
)
def test_what_is_no_messagepack_is_refused(data: bytes) -> None:
    with pytest.raises(PlainError):
        Packer(Sample).decode(data)


def test_what_cannot_be_encoded_is_refused() -> None:
    for wrong in (
        None,
        Sample("\ud800", b"", 1, 1.0, True, CopyId(0, 1, 2)),
        Sample("", b"", 1, 1.0, True, None),
    ):  # type: ignore[arg-type]
        with pytest.raises(PlainError):
            Packer(Sample).encode(wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        pytest.param(Frozen(1, (), ()), id="integer-for-float"),
        pytest.param(Frozen(1.0, [(Tier.SSD, 1.0)], ()), id="list-for-tuple"),  # type: ignore[arg-type]
        pytest.param(Frozen(1.0, ([Tier.SSD, 1.0],), ()), id="list-for-pair"),  # type: ignore[arg-type]
        pytest.param(Frozen(1.0, (), (Sample,)), id="class-for-copy"),  # type: ignore[arg-type]
        pytest.param(Picky(2), id="another-class"),
        pytest.param(Frozen(1.0, (), (), bytearray(b"x")), id="buffer-for-bytes"),  # type: ignore[arg-type]
    ],
)
def test_what_would_come_back_as_something_else_is_refused(wrong: Any) -> None:
    with pytest.raises(PlainError, match="expected a"):
        Packer(Frozen).encode(wrong)


def test_a_checked_value_is_one_that_will_be_let_in() -> None:
    packer = Packer(Sample)
    wrong = Sample("n", b"", "1", 1.0, True, CopyId(0, 1, 2))  # type: ignore[arg-type]
    with pytest.raises(PlainError, match=r"^Sample\.count: expected an integer"):
        packer.encode_checked(wrong)
    assert said(packer.decode, packer.encode(wrong)) == "refused"


@define
class Before:
    count: int


@define
class After:
    count: int
    copy: CopyId = added_field(CopyId(0, 0, 0))
    inner: Before | None = added_field(None)


@define
class Novel:
    def for_protocol_8(self):
        return Before(8)


def test_added_fields_cost_nothing_until_they_are_set():
    assert Packer(After).encode(After(1)) == Packer(Before).encode(Before(1))
    assert Packer(After).decode(Packer(Before).encode(Before(1))) == After(1) == unpack(After, (1,))
    test_a_packer_says_what_the_plain_form_says(After)


def test_unknown_trailing_fields_are_ignored_only_in_messages():
    data = Packer(After).encode(After(1, inner=Before(2)))
    assert Packer(Before, Dialect.TOLERANT).decode(data) == Before(1)
    with pytest.raises(PlainError):
        Packer(Before).decode(data)


def test_protocol_8_gets_neither_added_fields_nor_new_classes():
    assert Packer(Before).decode(
        Packer(After, Dialect.PROTOCOL_8).encode(After(1, inner=Before(2)))
    ) == Before(1)
    assert Packer(Before | Picky).decode(
        Packer(Before | Picky | Novel, Dialect.PROTOCOL_8).encode(Novel())
    ) == Before(8)
