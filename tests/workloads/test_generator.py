"""The built-in workload generator, the grouping of blocks, and block payloads."""

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core.ids import GroupId, group_id
from pinfold.workloads.traces.generator import (
    GroupTemplate,
    RandomStream,
    WorkloadShape,
    generate_requests,
    is_valid_payload,
    make_groups,
    make_payload,
    split_chunks,
)
from pinfold.workloads.traces.reader import BLOCK_TOKENS, parse_request
from tests.support.trace_files import format_trace_line

ROOT = Path(__file__).resolve().parents[2]
SMALL = WorkloadShape(
    sessions=3, system_prompts=2, user_tokens_max=900, turns_max=4, context_max=9_000
)


@given(st.integers(0, 2**64), st.integers(0, 60))
def test_seed_gives_a_valid_reproducible_trace(seed: int, requests: int) -> None:
    generated = list(generate_requests(seed, requests, SMALL))
    assert len(generated) == requests
    assert generated == list(generate_requests(seed, requests, SMALL))
    assert generated == [
        parse_request(format_trace_line(request).encode(), "f", 1) for request in generated
    ], "the strict trace parser must accept every request"
    assert all(early.timestamp_ms <= late.timestamp_ms for early, late in pairwise(generated))


@given(st.integers(0, 2**64))
def test_equal_block_ids_mean_equal_prefixes(seed: int) -> None:
    parents: dict[int, int | None] = {}
    highest_id = -1
    for request in generate_requests(seed, 60, SMALL):
        parent = None
        for block_id in request.hash_ids:
            assert parents.setdefault(block_id, parent) == parent
            assert block_id <= highest_id + 1, "ids rise in order of first appearance"
            highest_id = max(highest_id, block_id)
            parent = block_id


def test_chat_turn_reuses_only_full_blocks_of_previous_prompt() -> None:
    one_session = WorkloadShape(sessions=1, system_prompts=1, turns_max=9, context_max=100_000)
    requests = list(generate_requests(3, 40, one_session))
    grown = [
        (early, late)
        for early, late in pairwise(requests)
        if late.input_length > early.input_length + early.output_length
        and late.hash_ids[: early.input_length // BLOCK_TOKENS]
        == early.hash_ids[: early.input_length // BLOCK_TOKENS]
    ]
    assert len(grown) > 20
    for early, late in grown:
        if early.input_length % BLOCK_TOKENS:
            assert early.hash_ids[-1] not in late.hash_ids


def test_default_workload_has_realistic_prefix_sharing() -> None:
    seen: set[int] = set()
    blocks = hits = 0
    for request in generate_requests(7, 1_000):
        ids = request.hash_ids
        hits += next((n for n, block_id in enumerate(ids) if block_id not in seen), len(ids))
        blocks += len(ids)
        seen.update(ids)
    assert 0.3 < hits / blocks < 0.9
    assert len(seen) > 3_000, "the working set must exceed a deliberately small cache"


def test_generated_requests_vary_by_seed_and_share_system_prompts() -> None:
    assert list(generate_requests(1, 20)) != list(generate_requests(2, 20))
    roots = {request.hash_ids[0] for request in generate_requests(1, 300)}
    assert 2 <= len(roots) < 60


def test_generated_workload_is_independent_of_hash_seed() -> None:
    code = (
        "from hashlib import sha256; from tests.support.trace_files import format_trace_line;"
        "from pinfold.workloads.traces.generator import *;"
        "d = sha256(''.join(format_trace_line(r) for r in generate_requests(7, 300)).encode());"
        "d.update(make_payload(b'g' * 16, 3, 5000)); print(d.hexdigest())"
    )
    digests = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout.strip()
        for seed in ("0", "4711")
    ]
    # The digest is fixed: a seed in a report must give the same workload after an upgrade.
    assert digests == ["d33e77a89125f48921d402019a942adf752e4da29bf1f7d021038b47e3a0d77b"] * 2


def test_random_draws_cover_exactly_their_range() -> None:
    draw = RandomStream(1)
    assert {draw.random_below(3) for _ in range(200)} == {0, 1, 2}
    assert {draw.random_between(5, 6) for _ in range(200)} == {5, 6}
    assert draw.random_below(1) == 0
    skewed = [draw.random_between_favoring_low(0, 9) for _ in range(4_000)]
    assert set(skewed) == set(range(10))
    assert sum(skewed) / 4_000 < 3.5 < 4.5


def test_workload_shape_with_zero_conversations_is_rejected() -> None:
    with pytest.raises(ValueError, match="sessions must be at least 1, got 0"):
        WorkloadShape(sessions=0)


def test_prompt_splits_into_groups_with_a_short_tail() -> None:
    chunks = split_chunks((10, 11, 12, 13, 14, 15, 16), 3)
    assert [chunk.hash_ids for chunk in chunks] == [(10, 11, 12), (13, 14, 15), (16,)]
    assert [chunk.prefix for chunk in chunks] == [(12, 3), (15, 3), (16, 1)]
    assert [chunk.first for chunk in chunks] == [0, 3, 6]
    assert split_chunks((), 3) == []
    with pytest.raises(ValueError, match="at least one block, got 0"):
        split_chunks((1,), 0)


@given(st.lists(st.integers(0), unique=True, max_size=20), st.integers(1, 6))
def test_groups_cover_prompt_and_only_last_is_short(ids: list[int], size: int) -> None:
    chunks = split_chunks(tuple(ids), size)
    assert [block_id for chunk in chunks for block_id in chunk.hash_ids] == ids
    assert all(chunk.blocks == size for chunk in chunks[:-1])


def test_generated_groups_have_parents_and_distinct_keys() -> None:
    template = GroupTemplate(tenant="t", block_bytes=64)
    long, short = list(generate_requests(5, 40, SMALL))[-2:]
    for request in (long, short):
        groups = make_groups(request, 2, template)
        assert [member.parent for member in groups] == [
            None,
            *(member.group for member in groups[:-1]),
        ]
        assert len({member.group[:2] for member in groups}) == 1, (
            "the groups of a chain must be in one shard"
        )
        for member in groups:
            assert member.group == group_id(member.key)
            assert (member.key.prefix, member.key.blocks) == (
                str(member.hash_ids[-1]),
                len(member.hash_ids),
            )
            assert member.sizes == (64,) * len(member.hash_ids)
    chunk = split_chunks((1, 2), 2)[0]
    assert template.make_key(chunk).tokens == (0, 2 * BLOCK_TOKENS)
    assert group_id(template.make_key(chunk)) != group_id(
        template.make_key(split_chunks((2,), 1)[0])
    )
    assert group_id(template.make_key(chunk)) != group_id(GroupTemplate(tenant="u").make_key(chunk))


GROUP = GroupId(b"g" * 16)
OTHER_GROUP = GroupId(b"h" * 16)


@pytest.mark.parametrize("size", [0, 1, 7, 1015, 1016, 1017, 1024, 1025, 4096, 10_000])
def test_payload_has_requested_size_and_verifies_in_any_buffer_type(size: int) -> None:
    data = make_payload(GROUP, 1, size)
    assert len(data) == size
    assert is_valid_payload(GROUP, 1, size, data)
    assert is_valid_payload(GROUP, 1, size, bytearray(data))
    assert is_valid_payload(GROUP, 1, size, memoryview(b"x" + data)[1:])


@pytest.mark.parametrize("size", [16, 1024, 4096, 70_000])
def test_payload_check_rejects_wrong_group_block_index_or_size(size: int) -> None:
    data = make_payload(GROUP, 1, size)
    assert not is_valid_payload(OTHER_GROUP, 1, size, data)
    assert not is_valid_payload(GROUP, 2, size, data)
    assert not is_valid_payload(GROUP, 1, size, data[:-1])
    assert not is_valid_payload(GROUP, 1, size, data + b"\0")
    assert not is_valid_payload(GROUP, 1, size, data[1:] + data[:1])


def test_payload_has_no_repeated_kibibyte() -> None:
    data = make_payload(GROUP, 0, 64 * 1024)
    assert len({data[offset : offset + 1024] for offset in range(0, len(data), 1024)}) == 64


@given(st.integers(0, 4095), st.integers(0, 7))
def test_payload_with_one_flipped_bit_is_invalid(index: int, bit: int) -> None:
    data = bytearray(make_payload(GROUP, 0, 4096))
    data[index] ^= 1 << bit
    assert not is_valid_payload(GROUP, 0, 4096, data)


def test_payload_rejects_negative_index_or_size() -> None:
    for block, size in ((-1, 4), (0, -1)):
        with pytest.raises(ValueError, match="invalid block index"):
            make_payload(GROUP, block, size)
