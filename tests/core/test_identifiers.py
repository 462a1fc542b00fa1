"""The layout of IDs, the normal form of cache keys, and the exceptions' attributes."""

from copy import deepcopy
from enum import Enum
from hashlib import blake2b

import pytest
from attrs import evolve

from pinfold.core import errors, ids
from pinfold.core.directory.recovery import restoration
from pinfold.core.errors import InvariantViolation, Refusal, RefusalError, WorldError
from pinfold.core.ids import CopyId, HoldId, Key, Layout, Reason, State, Tier, in_cell


@pytest.mark.parametrize(
    ("ordinal", "purpose", "content"), [(0, 0, 9), (255, 255, 9), (256, 0, 1), (7 * 256 + 3, 3, 7)]
)
def test_copy_ordinal_packs_purpose_and_content_revision(ordinal, purpose, content):
    copy = CopyId(0, 9, ordinal)
    assert (copy.purpose, copy.content_revision) == (purpose, content)


@pytest.mark.parametrize("cell", ["\x01", "a", "é", "éast-and-west"])
@pytest.mark.parametrize(
    ("value", "text"), [(CopyId(1, 2, 3), "c1.2.3"), (HoldId(2**63, 2, 3), f"h{2**63}.2.3")]
)
def test_cell_label_is_added_replaced_and_removed(value, text, cell):
    labeled = in_cell(in_cell(value, "other"), cell)
    assert (value.cell, str(value)) == ("", text)
    assert (labeled.cell, str(labeled)) == (cell, f"{cell}/{text}")
    assert labeled[0] == value[0] + int.from_bytes(cell.encode()) * 2**64
    assert in_cell(labeled, "") == value


def test_null_or_damaged_id_can_be_printed():
    assert (ids.NO_COPY.cell, str(ids.NO_COPY)) == ("", "c-1.-1.-1")
    assert CopyId(0xFF << 64, 2, 3).cell == "\N{REPLACEMENT CHARACTER}"


@pytest.mark.parametrize(
    ("sizes", "slots"),
    [((), 0), ((4_096,), 1), ((4_097,), 2), ((4_097,) * 3, 6), ((1, 1, 4_097), 4), ((1, 8_193), 4)],
)
def test_each_block_occupies_whole_slots(sizes, slots):
    assert repr(ids.slots_of(sizes)) == str(slots)


def test_unreadable_group_is_described_by_its_reason():
    assert ids.why_unreadable(State.EVICTED, Reason.LOST) == "EVICTED, reason LOST"
    assert "unreachable" in ids.why_unreadable(State.LOCAL, Reason.NONE)


class Choice(Enum):
    NAME = "t"
    COUNT = 2


class Text(str):
    __slots__ = ()


def make_key(**fields):
    values = {"tenant": "t", "model": "m", "model_revision": "1", "prefix": "p", "blocks": 2}
    return Key(**{"layout": Layout(), **values, **fields})


@pytest.mark.parametrize(
    ("field", "given", "stored"),
    [
        ("tenant", Choice.NAME, "t"),
        ("tenant", Text("t"), "t"),
        ("tenant", 7, 7),
        ("blocks", Choice.COUNT, 2),
        ("blocks", 2.0, 2),
        *[("blocks", value, value) for value in (2.5, "2", "x", None, float("inf"))],
        ("layers", [1, 2], (1, 2)),
        ("heads", (1.0, 2), (1, 2)),
        ("tokens", (1, Tier.SSD), (1, 2)),
        ("tokens", (1.0, 2.0), (1, 2)),
        ("tokens", (1, 2, 3.0), (1, 2, 3)),
        ("tokens", 7, 7),
        ("root", "p", ""),
        ("root", "r", "r"),
    ],
)
def test_key_field_is_normalized_or_kept(field, given, stored):
    found = getattr(make_key(**{field: given}), field)
    assert (type(found), repr(found)) == (type(stored), repr(stored))


@pytest.mark.parametrize("dtype", ["float16", "torch.float16", type("float16", (), {})])
def test_layout_is_normalized(dtype):
    assert repr(Layout(dtype, [1.0, 2], Choice.NAME)) == repr(Layout("float16", (1, 2), "t"))
    assert Layout(dtype).dtype == "float16"


@pytest.mark.parametrize(
    ("root", "deprecated", "hashed"),
    [
        ("", (), ""),
        ("r", (8_192.0,), "(8192, 'crc32')"),
        ("r", (4_096, Choice.NAME), "(4096, 't')"),
    ],
)
def test_group_id_hashes_the_root_and_then_all_fields(root, deprecated, hashed):
    ids._hash_group_fields.cache_clear()
    ids._hash_fields_common_to_model_keys.cache_clear()
    ids._hash_chain_root.cache_clear()
    layout = Layout("f", (7,), "F", *deprecated)
    key = make_key(layout=layout, layers=(1, 2), heads=(3, 4), tokens=(5, 6), root=root)
    fields = f"('t', 'm', '1', (1, 2), (3, 4), 'f', (7,), 'F'){hashed}('p', 2, (5, 6), '{root}')"
    shard = blake2b(f"'{root or 'p'}'".encode(), digest_size=2, person=b"pinfold-chain-1")
    rest = blake2b(fields.encode(), digest_size=14, person=b"pinfold-group-2")
    assert ids.group_id(key) == ids.group_id(key) == shard.digest() + rest.digest()


def test_manifest_hashes_the_algorithm_sizes_and_checksums():
    digest = blake2b(b"('xxh3', (1, 2), (3, 4))", digest_size=16, person=b"pinfold-manif-2")
    assert ids.manifest_hash("xxh3", (1, 2), (3, 4)) == digest.digest()


def test_session_id_holds_a_shard_and_51_bits_of_revision():
    assert ids.session_id(3, 2**51 - 1) == 4 * 2**51 - 1
    with pytest.raises(InvariantViolation, match=r"^EPOCH-1"):
        ids.session_id(0, 2**51)


@pytest.mark.parametrize(
    ("reason", "definite", "unsure"),
    [
        ("DeadlineReached", 4, 3),
        ("NoSpace", 1, 3),
        ("BadRequest", 2, 3),
        ("Unreachable", 4, 4),
        ("Fenced", 5, 5),
        ("UnknownGroup", 6, 3),
        ("FromANewerRelease", 1, 3),
    ],
)
def test_exit_code_reports_an_unknown_outcome_as_3(reason, definite, unsure):
    codes = [errors.exit_code(Refusal(reason), is_definite) for is_definite in (True, False)]
    assert codes == [definite, unsure]


def test_unknown_reason_has_an_unknown_outcome_and_is_not_retried():
    info = Refusal("FromANewerRelease").info
    assert (info.definite, info.retry) == (False, errors.Retry.NEVER)
    assert {"Early", "WindowFull", "Overloaded"} == errors.DOOR


def test_refusal_prints_the_fields_that_are_set():
    assert str(Refusal("Pinned", "d", "r", "c", "h")) == "Pinned; d; holder h"
    assert str(Refusal("Pinned", check="c")) == "Pinned; a copy is pinned"


@pytest.mark.parametrize(
    ("make_error", "text", "attributes"),
    [
        (
            lambda: RefusalError(Refusal("Fenced", "late")),
            "Fenced; late",
            {"refusal": Refusal("Fenced", "late"), "exit_code": 5},
        ),
        (lambda: WorldError("full"), "full", {"definite": True, "exit_code": 1}),
        (lambda: WorldError("lost", definite=False), "lost", {"definite": False}),
        (lambda: InvariantViolation("CAP-1", "leak"), "CAP-1: leak", {"story": ()}),
        (
            lambda: InvariantViolation("CAP-1", "leak", ("a", "b")),
            "CAP-1: leak\n    a\n    b",
            {"invariant": "CAP-1", "story": ("a", "b")},
        ),
    ],
)
def test_exception_keeps_its_text_and_attributes_when_copied(make_error, text, attributes):
    """A deep copy uses `__reduce__`, as pickling does."""
    error = make_error()
    for each in (error, deepcopy(error)):
        assert (type(each), str(each)) == (type(error), text)
        assert {name: getattr(each, name) for name in attributes} == attributes


def test_groups_of_a_chain_share_their_first_two_bytes():
    first = Key("tenant", "llama", "1", Layout(), "first", 4)
    later = [evolve(first, prefix=str(n), root="first", model=f"m{n}") for n in range(50)]
    groups = {ids.group_id(key) for key in (first, *later)}
    assert (len(groups), len({group[:2] for group in groups})) == (51, 1)
    assert evolve(first, root="first") == first


def test_revisions_fit_a_session_id_until_the_clock_is_refused():
    assert restoration.revision_upper_bound_for_time(2**32 - 1) < 2**51
    with pytest.raises(WorldError, match="clock"):
        restoration.revision_upper_bound_for_time(2**32)
