"""Data of one layout that is mistaken for data of another."""

import os
import subprocess
import sys
from pathlib import Path

import attrs
import pytest

from pinfold.backends.tier import TierRefused
from pinfold.backends.tiers.dram import DramTier
from pinfold.core import commands as commands
from pinfold.core import reports, requests
from pinfold.core.answers import Exists
from pinfold.core.errors import PeerError
from pinfold.core.ids import CopyId, Key, Layout, Role, State, Tier, group_id, manifest_hash
from pinfold.testing import make_sample
from pinfold.transport.codec import decode_message, encode_message
from tests.cases.helpers import make_fetch_response, make_small_node
from tests.support.directory_harness import (
    MANIFEST,
    N2,
    OTHER_MANIFEST,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.node_harness import make_copy_id, make_fetch

C1 = make_copy_id(1)
ROOT = Path(__file__).resolve().parent.parent.parent
FLOAT16_LAYOUT = Layout("float16", (2, 16, 8, 128), "C")
KEY = Key("tenant", "llama", "r1", FLOAT16_LAYOUT, "prefix", 4, (0, 32), (0, 8), (0, 64))
GOLDEN = {
    "group": "79a1b2934fd2e8c84451abc4e9943cec",
    "manifest": "0c0956e83d506de58bbfa23e0c0422d5",
}
"""The group ID of `KEY`, and the manifest hash of four blocks with checksums 1 to 4. Change them
only together with the format versions that depend on them.
"""


def make_key_variants(key: Key) -> dict[str, Key]:
    """Return one variant of `key` for each of its fields and its layout's fields, by field name."""
    layouts = {
        "dtype": attrs.evolve(key.layout, dtype="bfloat16"),
        "shape": attrs.evolve(key.layout, shape=(2, 32, 8, 64)),
        "order": attrs.evolve(key.layout, order="F"),
        "block_bytes": attrs.evolve(key.layout, block_bytes=8),
        "checksum": attrs.evolve(key.layout, checksum="xxh3"),
    }
    assert set(layouts) == {field.name for field in attrs.fields(Layout)}
    fields = {
        "tenant": attrs.evolve(key, tenant="other"),
        "model": attrs.evolve(key, model="other"),
        "model_revision": attrs.evolve(key, model_revision="r2"),
        "prefix": attrs.evolve(key, prefix="other"),
        "blocks": attrs.evolve(key, blocks=5),
        "layers": attrs.evolve(key, layers=(0, 16)),
        "heads": attrs.evolve(key, heads=(0, 4)),
        "tokens": attrs.evolve(key, tokens=(64, 128)),
        "root": attrs.evolve(key, root="other"),
    }
    assert {*fields, "layout"} == {field.name for field in attrs.fields(Key)}
    return fields | {
        f"layout.{name}": attrs.evolve(key, layout=layout) for name, layout in layouts.items()
    }


def test_c100_every_layout_field_changes_the_group_id() -> None:
    """vLLM #42895 (also #49230).

    The compatibility fingerprint omitted relevant fields. Incompatible servers reported healthy,
    and then every request failed or long requests crashed.

    In pinfold, the layout is part of a group's identity. Changing any field gives another group,
    which no move, route or manifest of the first one reaches. An ID that does not match its key, or
    data that does not fit a slab's slots, is refused before any data is written. A node reports its
    capacity when it registers, so a group is placed only where it fits, and is refused if it fits
    nowhere.

    Source: vllm-project/vllm issue #42895 (also PR #49230). Checks: COPY-1, REFUSE-1; identity.
    """
    keys = make_key_variants(KEY)
    ids = {name: group_id(key) for name, key in keys.items()}
    assert len({*ids.values(), group_id(KEY)}) == len(keys) + 1
    checksums = (1, 2, 3, 4)
    hashes = {
        manifest_hash(*parameters, checksums)
        for parameters in (("crc32", (8,) * 4), ("xxh3", (8,) * 4), ("crc32", (4,) * 4))
    }
    assert len(hashes) == 3

    world = DirectoryHarness()
    world.put("G")
    for key in keys.values():
        wrong_id_spec = commands.Spec(group_id(KEY), key, (8,) * key.blocks)
        refusal = world.expect_refusal(commands.Create(wrong_id_spec), "BadRequest")
        assert refusal.check == "group_id"
    move = world.start_move("G")
    world.send_node_report(N2, reports.CopyDone(move, OTHER_MANIFEST))
    assert world.is_in_state("G", State.LOCAL)
    assert world.role_of(move) is Role.FREEING

    large = commands.Spec(group_id(KEY), KEY, (5_000,) * KEY.blocks)
    assert world.get_copy(world.execute(commands.Create(large)).copy).slots == 2 * KEY.blocks, (
        "larger blocks must occupy more slots"
    )

    slab = DramTier(4)
    sample = make_sample(1, (5_000, 60), slots=(0, 1), tier=Tier.DRAM)
    with pytest.raises(TierRefused, match="need 3 slots, not 2"):
        slab.write(sample.instance, sample.spec, (1,), sample.checksums[1:], sample.data[1:])
    assert slab.copies() == ()

    node = make_small_node(4)
    node.send_order(make_fetch("G", C1))
    node.step(make_fetch_response(node, "other layout"))
    node.complete_all_io()
    assert not [
        fact for fact in node.items_reported_to_directory() if isinstance(fact, reports.CopyDone)
    ]

    head = encode_message(requests.NodeStat(requests.Peer("client/a"), "t"), "client/a")[0]
    assert decode_message([head])[1].token == "t"
    renamed = bytes(head).replace(b"NodeStat", b"NodeStaz")
    for malformed, expected_error in (
        (bytes(head) + b"\xc0", "truncated message batch"),
        (renamed, "unknown message type"),
    ):
        with pytest.raises(PeerError, match=expected_error):
            decode_message([malformed])


SCRIPT = """
from pinfold.core.ids import Key, Layout, group_id, manifest_hash
key = {key!r}
print(group_id(key).hex(), manifest_hash("crc32", (8,) * 4, (1, 2, 3, 4)).hex())
"""


def compute_ids_in_subprocess(seed: str) -> list[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": seed}
    script = [sys.executable, "-c", SCRIPT.format(key=KEY)]
    result = subprocess.run(
        script, capture_output=True, text=True, timeout=60, check=True, env=environment
    )
    return result.stdout.split()


def test_c102_group_ids_are_stable_across_processes() -> None:
    """LMCache #1139, #2979 (also vLLM #12621, #51875).

    Keys depended on a per-process random seed or on Python's `hash`, so other processes and
    restarted ones never got a hit. The seed was random to prevent planned collisions.

    In pinfold, a group ID is a strong hash of every field, including the tenant. It is the same in
    processes with other seeds, and equals the value in `GOLDEN`. The manifest distinguishes two
    contents under one key, and the second content is never served.

    Source: LMCache/LMCache issue #1139, #2979 (also vllm-project/vllm PR #12621, #51875). Checks:
    DET-1, BYTES-1; identity.
    """
    local_ids = [group_id(KEY).hex(), manifest_hash("crc32", (8,) * 4, (1, 2, 3, 4)).hex()]
    assert local_ids == [GOLDEN["group"], GOLDEN["manifest"]]
    for seed in ("1", "2"):
        assert compute_ids_in_subprocess(seed) == local_ids
    assert group_id(attrs.evolve(KEY, tenant="other")).hex() != local_ids[0]

    world = DirectoryHarness()
    copy = world.put("G")
    again = world.execute(commands.Create(make_spec("G")))
    assert isinstance(again, Exists)
    assert again.route.manifest == MANIFEST
    world.execute(commands.Unpin(again.hold))
    world.send_inventory(
        world.get_copy(copy).node,
        [
            attrs.evolve(
                world.expected_inventory(world.get_copy(copy).node)[0], manifest=OTHER_MANIFEST
            )
        ],
    )
    assert world.state.groups.get(group_id_of("G")) is None or not world.is_in_state(
        "G", State.LOCAL
    )
    assert isinstance(copy, CopyId)
