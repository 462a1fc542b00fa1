"""Fast MessagePack serialization of attrs classes, for messages and metadata records.

    packer = Packer(Command)                 # or any other type that `core/plain.py` supports
    data = packer.encode(command)            # the same bytes as msgpack of `plain.pack(command)`
    packer.decode(data)                      # accepts and rejects the same input as `plain.unpack`

`core/plain.py` defines the format. Here msgspec validates types, lengths, enums and names in C, and
a function generated once per class builds the objects. The generated code is derived only from
class definitions, never from input data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import cache, lru_cache, reduce
from operator import or_
from sys import intern
from types import NoneType
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

import attrs
import msgspec

from pinfold.core import plain
from pinfold.core.ids import Layout
from pinfold.core.plain import INT_MAX, Convert, Plain, PlainError, fields_of

# msgspec's own errors and invalid UTF-8 raise ValueError, as a field validator would.
_REFUSED: Final = (ValueError, RecursionError, OverflowError, PlainError)
_UNFIT: Final = (ValueError, TypeError, OverflowError, AttributeError, LookupError)

_FEW: Final = frozenset({Layout})
"""Classes with few distinct values. Equal decoded values share one object."""

_AGAIN: Final = frozenset({"tenant", "model", "model_revision", "node", "checksum"})
"""String fields whose values recur in many records, and are therefore interned."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode


class Dialect(Enum):
    """How a packer treats the differences between releases."""

    EXACT = "exact"
    """Unknown fields are refused: a record that is written back would lose them."""
    TOLERANT = "tolerant"
    """Unknown trailing fields, sent by a newer peer, are ignored."""
    PROTOCOL_8 = "protocol 8"
    """The format of protocol 8, which omits the fields added later.

    A value with a `for_protocol_8` method is replaced by that method's result.
    """


class Packer:
    """Encodes and decodes values of one type."""

    def __init__(self, kind: Any, dialect: Dialect = Dialect.EXACT) -> None:
        self._kind = kind
        form = _form(kind, dialect)
        self._pack = _compiled(form.pack)
        self._make = _compiled(form.make)
        self._decode: Callable[[Any], Any] = msgspec.msgpack.Decoder(form.read).decode

    def encode(self, value: Any) -> bytes:
        """Serialize a value, without validating its numbers and strings.

        Raise `PlainError` for a value that would be decoded as another type, such as a list.
        """
        try:
            return _encode(self._pack(value))
        except PlainError:
            raise
        except _UNFIT as error:
            raise PlainError(f"{type(error).__name__}: {error}") from error

    def encode_checked(self, value: Any) -> bytes:
        """Serialize a value and check that `decode` accepts the result, or raise `PlainError`."""
        data = self.encode(value)
        try:
            self._decode(data)
        except _REFUSED as error:
            raise self._refusal(data, error) from None
        return data

    def decode(self, data: bytes | bytearray | memoryview) -> Any:
        """Deserialize a value, or raise a `PlainError` that names the invalid field if possible."""
        try:
            return self._make(self._decode(data))
        except _REFUSED as error:
            raise self._refusal(data, error) from None

    def _refusal(self, data: bytes | bytearray | memoryview, error: Exception) -> PlainError:
        """Return the error that `core/plain.py` reports for invalid data.

        That error names the field, whereas msgspec reports only list positions.
        """
        try:
            plain.unpacker(self._kind)(_decode(data))
        except PlainError as refusal:
            return refusal
        except _REFUSED:
            pass
        return PlainError(str(error))


def unpacked(data: bytes | memoryview) -> Plain:
    """Decode MessagePack without a schema, with lists for tuples. Raise `PlainError` if invalid."""
    try:
        return _decode(data)
    except _REFUSED as error:
        raise PlainError(str(error)) from None


class _Function:
    """Builds the source code of a generated function with one parameter, `value`."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._known: dict[str, Any] = {}

    def know(self, thing: Any) -> str:
        """Bind an object in the generated function's globals, and return its name."""
        name = f"known_{len(self._known)}"
        self._known[name] = thing
        return name

    def keep(self, value: str) -> str:
        """Assign an expression to a local so that it can be reused, and return the local's name."""
        if value.isidentifier():
            return value
        self.lines.append(f"part_{len(self.lines)} = {value}")
        return f"part_{len(self.lines) - 1}"

    def expect(self, value: str, kind: type) -> str:
        """Emit a check that an expression has the type `kind`, and return a name for its value."""
        value = self.keep(value)
        known = self.know(kind)
        self.lines.append(
            f"if type({value}) is not {known}: {self.know(_expect)}({value}, {known})"
        )
        return value

    def take(self, value: str, count: int) -> list[str]:
        """Emit code that unpacks a value into exactly `count` locals, and return their names."""
        names = [f"part_{len(self.lines)}_{at}" for at in range(count)]
        self.lines.append(f"({_listed(names)}) = {value}")
        return names

    def compiled(self, result: str) -> Convert:
        text = "\n    ".join(["def written(value):", *self.lines, f"return {result}"])
        exec(text, self._known)  # noqa: S102  # generated only from class definitions
        written: Convert = self._known["written"]
        return written


Write = Callable[[_Function, str], str]
"""A code generator that takes an expression and returns the expression that converts it."""


def _listed(values: Iterable[str]) -> str:
    return "".join([f"{value}, " for value in values])


def _as_it_is(function: _Function, value: str) -> str:
    return value


def _called(convert: Convert) -> Write:
    return lambda function, value: f"{function.know(convert)}({value})"


def _compiled(write: Write) -> Convert:
    function = _Function()
    return function.compiled(write(function, "value"))


@attrs.define(frozen=True)
class _Form:
    """How one type is serialized.

    `raw_type` is the type that msgspec decodes. `pack` emits the code that converts a value for
    msgspec to encode, and `build` emits the code that builds a value from the decoded `raw_type`.
    """

    read: Any
    pack: Write = _as_it_is
    make: Write = _as_it_is


def _expect(value: Any, kind: type) -> Any:
    # Named and plain tuples compare equal, so either is accepted.
    if type(value) is not kind and not (isinstance(value, tuple) and issubclass(kind, tuple)):
        raise PlainError(f"expected a {kind.__name__}, got a {type(value).__name__}")
    return value


def _real(value: Any) -> Any:
    return _expect(value, float)


_ATOMS: Final = {
    int: _Form(Annotated[int, msgspec.Meta(ge=-INT_MAX, le=INT_MAX)]),
    # With `float` alone, msgspec would silently convert an integer.
    float: _Form(int | float, _called(_real), _called(_real)),
    # Without the type check, msgspec would encode other buffers as bytes.
    bytes: _Form(bytes, lambda function, value: function.expect(value, bytes)),
    tuple: _Form(Any, _called(plain.packer(tuple)), _called(plain.unpacker(tuple))),
}


@cache
def _form(hint: Any, dialect: Dialect) -> _Form:
    hint = plain.base_of(hint)
    form = _form_of(hint, dialect)
    if dialect is Dialect.PROTOCOL_8 and any(
        hasattr(kind, "for_protocol_8") for kind in plain.members_of(hint) or [hint]
    ):
        return _Form(
            form.read,
            lambda function, value: form.pack(function, _called(_downgraded)(function, value)),
            form.make,
        )
    return form


def _downgraded(value: Any) -> Any:
    return value.for_protocol_8() if hasattr(value, "for_protocol_8") else value


def _form_of(hint: Any, dialect: Dialect) -> _Form:
    members = plain.members_of(hint)
    if members is not None:
        return _form_of_union(members, dialect)
    if attrs.has(hint):
        return _form_of_class(
            hint, [(name, _form(kind, dialect)) for name, kind in fields_of(hint)], dialect
        )
    if plain.is_named_tuple(hint):
        parts = _form_of_parts(
            [_form(part, dialect) for part in get_type_hints(hint).values()], hint
        )
        return _Form(parts.read, parts.pack, _new(hint, parts.make))
    if get_origin(hint) is tuple:
        forms = [_form(kind, dialect) for kind in get_args(hint) if kind is not ...]
        return _form_of_many(forms[0]) if ... in get_args(hint) else _form_of_parts(forms)
    return _ATOMS.get(hint) or _Form(hint)


def _new(kind: type, make: Write) -> Write:
    return lambda function, value: (
        f"{function.know(tuple.__new__)}({function.know(kind)}, {make(function, value)})"
    )


def _tuple_of(*kinds: Any) -> Any:
    return tuple.__class_getitem__(kinds)


def _form_of_many(one: _Form) -> _Form:
    """Return the schema of a variable-length tuple."""

    def each(write: Write) -> Write:
        convert = _compiled(write)
        return lambda function, value: (
            f"tuple([{function.know(convert)}(item) for item in {value}])"
        )

    pack = _as_it_is if one.pack is _as_it_is else each(one.pack)
    make = _as_it_is if one.make is _as_it_is else each(one.make)
    return _Form(
        _tuple_of(one.read, ...),
        lambda function, value: pack(function, function.expect(value, tuple)),
        make,
    )


def _form_of_parts(parts: Sequence[_Form], kind: type = tuple) -> _Form:
    """Return the schema of a tuple with a fixed number of items."""

    def each(writes: Sequence[Write]) -> Write:
        def write(function: _Function, value: str) -> str:
            names = function.take(value, len(writes))
            items = [write(function, name) for write, name in zip(writes, names, strict=True)]
            return f"({_listed(items)})"

        return write

    pack, makes = each([part.pack for part in parts]), [part.make for part in parts]
    make = each(makes) if any(make is not _as_it_is for make in makes) else _as_it_is
    read = _tuple_of(*[part.read for part in parts])
    return _Form(read, lambda function, value: pack(function, function.expect(value, kind)), make)


def _form_of_class(kind: type, fields: Sequence[tuple[str, _Form]], dialect: Dialect) -> _Form:
    """Return the schema of an attrs class.

    If the class has no validation, the generated code sets its fields directly, which is faster
    than the constructor. A decoded tuple that equals its field's default is replaced by that
    default, to save memory.
    """
    usual = {
        field.name: field.default
        for field in attrs.fields(kind)
        if isinstance(field.default, tuple) and field.default
    }
    defaults = plain.packed_defaults(kind)
    required = fields[: len(fields) - len(defaults)]
    encoded = required if dialect is Dialect.PROTOCOL_8 else fields

    def pack(function: _Function, value: str) -> str:
        value = function.expect(value, kind)
        packed = f"({_listed([form.pack(function, f'{value}.{name}') for name, form in encoded])})"
        return (
            packed
            if len(encoded) == len(required)
            else f"{function.know(plain.trimmed)}({packed}, {function.know(defaults)})"
        )

    def make(function: _Function, value: str) -> str:
        value = function.keep(value)
        parts = [f"{value}.{name}" for name, _ in fields]
        values = [form.make(function, part) for part, (_, form) in zip(parts, fields, strict=True)]
        for at, (name, form) in enumerate(fields):
            if name in _AGAIN and plain.base_of(form.read) is str:
                values[at] = f"{function.know(intern)}({values[at]})"
            if name in usual:
                known = function.know(usual[name])
                values[at] = f"{known} if {parts[at]} == {known} else {values[at]}"
        if plain.payload_fields(kind):  # the payload field may be at any position
            named = [f"{name}={value}" for value, (name, _) in zip(values, fields, strict=True)]
            return f"{function.know(kind)}({_listed(named)})"
        if kind in _FEW or "__setattr__" in vars(kind):
            constructor = lru_cache(1_024)(kind) if kind in _FEW else kind
            return f"{function.know(constructor)}({_listed(values)})"
        made = function.keep(f"{function.know(object.__new__)}({function.know(kind)})")
        function.lines += [
            f"{made}.{name} = {value}" for value, (name, _) in zip(values, fields, strict=True)
        ]
        if hasattr(kind, "__attrs_post_init__"):
            function.lines.append(f"{made}.__attrs_post_init__()")
        return made

    declared: list[Any] = [(name, form.read) for name, form in required]
    for (name, form), default in zip(fields[len(required) :], defaults, strict=True):
        declared.append((name, form.read, msgspec.msgpack.decode(_encode(default), type=form.read)))
    exact = dialect is not Dialect.TOLERANT
    read = msgspec.defstruct(
        kind.__name__, declared, array_like=True, forbid_unknown_fields=exact, frozen=True, gc=False
    )
    return _Form(read, pack, make)


def _form_of_union(members: Sequence[Any], dialect: Dialect) -> _Form:
    """Return the schema of an optional type, or of a union of classes tagged by class name."""
    kinds = [kind for kind in members if kind is not NoneType]
    if len(kinds) == 1:
        one = _form(kinds[0], dialect)
        return _Form(one.read | None, _unless_none(one.pack), _unless_none(one.make))
    packs: dict[type, Write] = {}
    makes: dict[type, Write] = {}
    for kind in kinds:
        form, name = _form(kind, dialect), kind.__name__
        tagged = msgspec.defstruct(
            name,
            [("value", form.read)],
            tag=name,
            array_like=True,
            forbid_unknown_fields=True,
            gc=False,
        )
        packs[kind] = _named(name, form.pack)
        makes[tagged] = _value_of(form.make)
    read: Any = reduce(or_, makes)
    if NoneType not in members:
        return _Form(read, _by_type(packs), _by_type(makes))
    return _Form(read | None, _unless_none(_by_type(packs)), _unless_none(_by_type(makes)))


def _named(name: str, pack: Write) -> Write:
    return lambda function, value: f"({name!r}, {pack(function, value)})"


def _value_of(make: Write) -> Write:
    return lambda function, value: make(function, f"{value}.value")


class _ByType(dict[type, Convert]):
    """A cache of the converter for each type in a union.

    Each converter is compiled on first use, because a process handles only a few message types.
    """

    def __init__(self, writes: dict[type, Write]) -> None:
        super().__init__()
        self._writes = writes

    def __missing__(self, kind: type) -> Convert:
        convert = self[kind] = _compiled(self._writes[kind])
        return convert


def _by_type(writes: dict[type, Write]) -> Write:
    converts = _ByType(writes)

    def write(function: _Function, value: str) -> str:
        value = function.keep(value)
        return f"{function.know(converts)}[type({value})]({value})"

    return write


def _unless_none(write: Write) -> Write:
    if write is _as_it_is:
        return write
    convert = _compiled(write)

    def write_it(function: _Function, value: str) -> str:
        value = function.keep(value)
        return f"None if {value} is None else {function.know(convert)}({value})"

    return write_it
