"""The plain form of each kind of field, and the error for each kind of invalid input."""

from typing import Any, NewType, Optional

import pytest
from attrs import define

from pinfold.core import plain
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.plain import PlainError, UnknownClass, added_field

Alias = NewType("Alias", NodeName)


@define
class Point:
    x: int


@define
class Message:
    point: Point
    buffer: Any = None
    buffers: tuple[Any, ...] = ()
    names: tuple[str, ...] = ()
    tier: Tier = added_field(Tier.SSD)
    origin: Point | None = added_field(None)
    depth: int = added_field(3)


@define
class Envelope:
    body: Point | Message


@pytest.fixture(autouse=True)
def build_converters_again(monkeypatch):
    monkeypatch.setattr(plain, "_packers", {})
    monkeypatch.setattr(plain, "_unpackers", {})
    plain._field_types.cache_clear()


def to_lists(value):
    return [to_lists(item) for item in value] if isinstance(value, tuple) else value


@pytest.mark.parametrize(
    ("hint", "value", "packed"),
    [
        *[(type(value), value, value) for value in ("a", b"a", True, 0.5, None)],
        (int, 2**63 - 1, 2**63 - 1),
        (int, 1 - 2**63, 1 - 2**63),
        (Alias, "n1", "n1"),
        (Tier, Tier.HBM, 0),
        (CopyId, CopyId(1, 2, 3), (1, 2, 3)),
        (tuple, (1, ("a", (b"b", True)), 0.5, None), (1, ("a", (b"b", True)), 0.5, None)),
        (tuple[int, ...], (1, 2, 3), (1, 2, 3)),
        (tuple[Point, ...], (Point(1), Point(2), Point(3)), ((1,), (2,), (3,))),
        (tuple[Point], (Point(1),), ((1,),)),
        (tuple[Tier, Point], (Tier.SSD, Point(1)), (2, (1,))),
        (Point | None, Point(1), (1,)),
        (Optional[Alias], None, None),  # noqa: UP045
        (Point | Message | None, None, None),
        (Envelope, Envelope(Point(1)), (("Point", (1,)),)),
        (Message, Message(Point(1)), ((1,), ())),
        (Message, Message(Point(1), tier=Tier.HBM), ((1,), (), 0)),
        (Message, Message(Point(1), origin=Point(2)), ((1,), (), 2, (2,))),
        (Message, Message(Point(1), names=("a",), depth=4), ((1,), ("a",), 2, None, 4)),
    ],
)
def test_value_round_trips_through_its_plain_form(hint, value, packed):
    """Representations are compared, because an enum equals an integer and an ID equals a tuple."""
    assert repr(plain.get_packer(hint)(value)) == repr(packed)
    for received in (packed, to_lists(packed)):
        assert repr(plain.unpack(hint, received)) == repr(value)
    assert plain.get_packer(hint) is plain.get_packer(hint)
    assert plain.get_unpacker(hint) is plain.get_unpacker(hint)


@pytest.mark.parametrize(
    ("hint", "received", "message"),
    [
        (int, 2**63, f"expected an integer of at most 63 bits, got {2**63}"),
        (int, -(2**63), f"expected an integer of at most 63 bits, got {-(2**63)}"),
        (int, True, "expected an integer of at most 63 bits, got True"),
        (bool, 1, "expected bool, got 1"),
        (bytes, "x" * 58, f"expected bytes, got '{'x' * 58}'"),
        (bytes, "x" * 59, f"expected bytes, got '{'x' * 56}..."),
        (Tier, 5, "expected a Tier, got 5"),
        (Tier, True, "expected a Tier, got True"),
        (CopyId, (1, 2), "expected 3 items, got 2"),
        (tuple[int, str], (1, "a", 2), "expected 2 items, got 3"),
        (tuple[str, ...], "ab", "expected a sequence, got 'ab'"),
        (tuple, "ab", "expected a sequence, got 'ab'"),
        (tuple, [[{}]], "expected an integer of at most 63 bits, got {}"),
        (Point | Message, None, "expected a sequence, got None"),
        (Point | Message, ["Point"], "expected a type tag and a value, got ['Point']"),
        (Point | Message, [1, [1]], "expected a type tag and a value, got [1, [1]]"),
        (Point | Message, ["Other", [1]], "unknown type tag 'Other'"),
        (Envelope, [["Other", [1]]], "Envelope.body: unknown type tag 'Other'"),
        (Message, [[1]], "Message: expected 5 fields, got 1"),
        (Point, [1, 2], "Point: expected 1 fields, got 2"),
        (Message, [[1], [2]], "Message.names: expected str, got 2"),
    ],
)
def test_invalid_input_raises_an_error_that_names_it(hint, received, message):
    with pytest.raises(PlainError) as caught:
        plain.unpack(hint, received)
    assert str(caught.value) == message
    assert isinstance(caught.value, UnknownClass) == ("unknown type tag" in message)


@pytest.mark.parametrize("value", [[1], (CopyId(1, 2, 3),), ((2**63,),)])
def test_untyped_tuple_holds_only_plain_values(value):
    with pytest.raises(PlainError, match=r"got (\[1\]|CopyId|9223)"):
        plain.get_packer(tuple)(value)


def test_tuple_of_the_wrong_length_is_not_packed():
    with pytest.raises(ValueError, match="longer"):
        plain.get_packer(tuple[int, int])((1, 2, 3))


@pytest.mark.parametrize("hint", [dict, list[int], type("Pair", (tuple,), {})])
def test_unsupported_field_type_is_rejected(hint):
    for get_converter in (plain.get_packer, plain.get_unpacker):
        with pytest.raises(TypeError, match="no rule"):
            get_converter(hint)


def test_payloads_are_not_part_of_the_plain_form():
    assert plain.payload_fields(Message) == ["buffer", "buffers"]
    assert plain.pack(Message(Point(1), b"a", (b"b",))) == ((1,), ())
    assert plain.pack_defaults_of_optional_fields(Message) == (2, None, 3)


def test_added_field_must_come_last():
    @define
    class Misordered:
        added: int = added_field(0)
        released: int = 0

    with pytest.raises(TypeError, match="must come last"):
        plain.get_defaults_of_added_fields(Misordered)
