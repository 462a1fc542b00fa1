"""Cache keys: equivalent argument types, chains from token IDs, and pickling."""

import enum
import pickle

import numpy as np
import pytest

import pinfold
from pinfold import Key, Layout, chain_keys
from pinfold.core import ids
from pinfold.core.errors import InvariantViolation
from pinfold.engines.identity import Identity, Weights

PLAIN = Key("t", "m", "1", Layout("float16", (2, 8)), "p", 1, (0, 32), (0, 4), (64, 128), "r")
MODEL = ("model", "revision")


@pytest.mark.parametrize(
    ("text", "number", "pair"),
    [
        (str, int, tuple),
        (np.str_, np.int64, list),
        (str, float, np.array),
        (
            lambda value: enum.StrEnum("Text", {"A": value}).A,
            lambda value: enum.IntEnum("Number", {"A": value}).A,
            tuple,
        ),
        (lambda value: enum.Enum("Text", {"A": value}, type=str).A, int, iter),
    ],
)
def test_equivalent_key_types_give_the_same_group_id(text, number, pair):
    shape, *ranges = [pair([number(a), number(b)]) for a, b in ((2, 8), (0, 32), (0, 4), (64, 128))]
    key = Key(
        *map(text, "tm1"),
        Layout(text("float16"), shape, text("C")),
        text("p"),
        number(1),
        *ranges,
        text("r"),
    )
    ids._hash_fields_common_to_model_keys.cache_clear()
    ids._hash_chain_root.cache_clear()
    assert ids.group_id(key).hex() == "0a74f2264997276c7d32cc175920cc73"
    assert {key} == {PLAIN}


def test_keys_results_and_errors_survive_pickling():
    def pickle_round_trip(value):
        return pickle.loads(pickle.dumps(value))  # noqa: S301

    with pinfold.LocalCache("8MiB") as cache:
        (miss,) = cache.get_many([PLAIN])
        results = [
            PLAIN,
            cache.put_cache(PLAIN, [bytes(100_000)]),
            cache.get_cache(PLAIN),
            cache.pin_cache(PLAIN),
        ]
        results += [
            cache.describe(PLAIN),
            cache.status(),
            cache.list_groups(),
            cache.locate([PLAIN]),
        ]
    assert pickle_round_trip(results) == results
    with pytest.raises(pinfold.ConfigError) as invalid:
        pinfold.LocalCache("much")
    others = [
        pinfold.ConnectionEnded("closed", definite=False),
        pinfold.MisuseError("no"),
        InvariantViolation("CAP-1", "full"),
    ]
    for error in (miss, invalid.value, *others):
        copy = pickle_round_trip(error)
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_chains_share_exactly_their_common_prefix():
    def make_chain(tokens, model=MODEL, **options):
        return chain_keys(tokens, model, Layout(), 1, chunk_tokens=4, **options)

    tokens = list(range(14))
    keys = make_chain(tokens)
    assert [key.tokens for key in keys] == [(0, 4), (4, 8), (8, 12)]
    assert [key.root for key in keys] == ["", keys[0].prefix, keys[0].prefix]
    assert make_chain(np.array([tokens], "int32")) == keys
    assert set(make_chain([*tokens[:5], 99, *tokens[6:]])) & set(keys) == {keys[0]}
    assert not {
        *make_chain(tokens, salt="s"),
        *make_chain(tokens, tenant="other"),
        *make_chain(tokens, ("model", "next")),
    } & set(keys)
    identity = Identity("model", {}, lambda: Weights(*MODEL))
    assert make_chain(tokens, identity) == make_chain(tokens, identity.name)


@pytest.mark.parametrize(
    ("tokens", "model", "chunk"),
    [
        ("text", MODEL, 1),
        ([[1], [2]], MODEL, 1),
        ([1.5], MODEL, 1),
        ([1], "ab", 1),
        ([1], MODEL, 0),
    ],
)
def test_invalid_chain_arguments_are_refused(tokens, model, chunk):
    with pytest.raises(ValueError, match="must be"):
        chain_keys(tokens, model, Layout(), 1, chunk_tokens=chunk)
