"""Model checking of slot reuse under guards, loans, stamps and erasure (USE-1).

A failure lists the steps of its interleaving. `pytest -s` prints the number of states.

Its 27 configurations have about 4,700 states in all. Each has three slots, one change of owner, and
up to four actors: writers that stall, close or resume late, two stream readers, a shared-memory
reader, a move, a free, a timeout, a revocation or an erasure. Threads switch at requests, loop
iterations, loans, the eraser's lock and each block that a stream moves, not at every statement.
"""

import os
from functools import partial

import pytest

from tests.model_based.slots.actors import (
    answer_fetch_with_message,
    await_seal,
    erase,
    free,
    read,
    read_shared_memory,
    resend_as_message,
    revoke,
    serve_fetch,
    take_over,
    time_out,
    write,
    write_two_copies,
    write_wrongly,
)
from tests.model_based.slots.references import ReferenceWorld, load
from tests.model_based.slots.scheduler import explore
from tests.model_based.slots.world import World, make_write


def both_reserved(world):
    world.reserve("old")


def reserved(world):
    both_reserved(world)
    world.inbox.append(make_write("bystander"))


def stored(world):
    reserved(world)
    world.inbox.append(make_write("old"))


def freed(world):
    stored(world)
    world.run_loop_once()
    world.free("old")


def reserved_again(world):
    freed(world)
    world.run_loop_once()
    world.reserve("next")


def fetching(world):
    world.inbox.append(make_write("bystander"))
    world.fetch("old")


def fetching_again(world):
    freed(world)
    world.run_loop_once()
    world.fetch("next")


direct = partial(write, path="direct")
plain = partial(write, path="plain")
erase_at_once = partial(erase, is_preempted=False)
resend_with_same_token = partial(resend_as_message, token="")
free_next = partial(free, name="next")

# Each world has its initial state, its actors, and outcomes that some interleaving must reach.
WORLDS = {
    "direct_writer": (
        reserved,
        [partial(direct, faults=("close", "abort", "send garbage")), free, take_over],
        {"old sealed", "late write", "next sealed"},
    ),
    "timed_out_writer": (reserved, [direct, time_out, free, take_over], {"late write"}),
    "revoked_writer": (reserved, [direct, revoke, free, take_over], {"late write"}),
    "purged_writer": (reserved, [direct, free, erase_at_once], {"late write", "erased"}),
    "two_rounds": (
        both_reserved,
        [direct, partial(direct, name="bystander"), free, take_over],
        {"late write", "bystander sealed"},
    ),
    "two_copies": (both_reserved, [write_two_copies, free, take_over], {"late write"}),
    "wrong_writer": (reserved_again, [write_wrongly, partial(plain, name="next")], {"next sealed"}),
    "socket_writer": (
        reserved,
        [partial(plain, resumes=lambda world: "next" in world.sealed), free, take_over],
        {"next sealed"},
    ),
    "resent_write": (
        reserved,
        [partial(direct, content="late", faults=("close",)), plain, resend_as_message],
        {"old sealed"},
    ),
    "resend_after_a_silent_break": (
        reserved,
        [
            partial(plain, resumes=lambda world: "old" in world.sealed),
            resend_with_same_token,
            await_seal,
        ],
        {"old sealed"},
    ),
    "encrypted_writer": (
        reserved,
        [partial(write, path="encrypted"), free, take_over],
        {"old sealed", "next sealed"},
    ),
    "move": (fetching, [serve_fetch, free, take_over], {"old sealed", "next sealed"}),
    "broken_move": (
        fetching,
        [partial(serve_fetch, faults=("close", "send zeros")), answer_fetch_with_message],
        {"old sealed", "fell back"},
    ),
    "erasure_and_move": (
        fetching_again,
        [erase, partial(serve_fetch, name="next", faults=("close",))],
        {"erased", "next sealed"},
    ),
    "two_readers": (
        stored,
        [
            partial(read, path="plain", blocks=(0,)),
            partial(read, path="encrypted", blocks=(1,)),
            free,
            take_over,
        ],
        {"read", "read zeros"},
    ),
    "plain_reader": (
        stored,
        [partial(read, path="plain", blocks=(0, 1)), free, partial(take_over, path="direct")],
        {"read", "read zeros"},
    ),
    "encrypted_reader": (
        stored,
        [partial(read, path="encrypted", blocks=(0, 1)), free, take_over, erase_at_once],
        {"read", "read zeros"},
    ),
    "shared_memory": (
        stored,
        [read_shared_memory, free, partial(take_over, path="direct")],
        {"read", "torn copy"},
    ),
    "erasure_and_message": (freed, [erase, take_over], {"erased", "next sealed"}),
    "erasure_and_stream": (reserved_again, [erase, partial(direct, name="next")], {"erased"}),
    "erasure_and_close": (
        reserved_again,
        [erase, partial(direct, name="next", faults=("close",)), free_next],
        {"erased"},
    ),
    "erasure_and_stall": (
        reserved_again,
        [erase, partial(direct, name="next", resumes=lambda world: world.purged), free_next],
        {"erased", "late write"},
    ),
    "erasure_times_out": (
        reserved_again,
        [erase_at_once, partial(direct, name="next"), time_out],
        {"erased", "erasure failed"},
    ),
}


@pytest.fixture(autouse=True)
def one_core():
    """Threads take turns, which is much faster on one core."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[os.getpid() % len(cores)]])
    yield
    os.sched_setaffinity(0, cores)


@pytest.mark.parametrize("name", WORLDS)
def test_world(name):
    setup, actors, expected = WORLDS[name]
    states, outcomes = explore(partial(World, setup, actors))
    print(f"{name}: {states} states")
    assert outcomes >= expected


@pytest.mark.parametrize(
    ("path", "options", "exposure"),
    [
        ("plain", {}, {"by reference", "received the next owner"}),
        ("plain", {"is_entitled": False}, set()),
        ("plain", {"checksum": "crc32"}, set()),
        ("encrypted", {}, set()),
    ],
    ids=["entitled", "not_entitled", "crc32", "encrypted"],
)
def test_load_over_tcp(path, options, exposure):
    """Only an entitled reader of a plain stream receives the next owner, and never accepts it."""
    actors = [partial(load, path=path), free, take_over]
    states, outcomes = explore(partial(ReferenceWorld, actors, **options))
    print(f"{path} {options}: {states} states")
    assert outcomes == {"hit", "miss", "bystander sealed", "old sealed", "next sealed"} | exposure
