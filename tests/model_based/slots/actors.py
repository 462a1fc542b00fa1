"""The clients, the directory and the eraser of a `World`. Each can stall at any pause."""

import mmap
from contextlib import closing, suppress
from types import SimpleNamespace

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import TierIo
from pinfold.backends.tiers import dram
from pinfold.backends.tiers.slab import Slab
from pinfold.client.shared_memory import LocalReader
from pinfold.core.client.calls import GetGroup
from pinfold.core.ids import Tier
from pinfold.core.requests import Blocks, Read
from pinfold.transport.envelope import StreamWrite
from pinfold.transport.streams import Batch, Done, Grant, Response
from tests.model_based.slots.scheduler import SteppedLock
from tests.model_based.slots.world import (
    CLIENTS,
    COPIES,
    SIZES,
    find_owners,
    ignore,
    make_blocks,
    make_spec,
    make_write,
)


def write(world, path, name="old", content="", faults=(), resumes=None):
    """Write a copy on a stream. Before the last block, wait until `resumes(world)`."""
    with closing(world.connect(CLIENTS[name], path)) as stream, suppress(ConnectionError):
        world.pause("request a write")
        stream.send_message(Batch(writes=(StreamWrite(make_write(name, content), SIZES[name]),)))
        ranges = stream.receive_message(Grant).ranges
        for index, block in enumerate(make_blocks(content or name)):
            if index and resumes:
                world.pause(until=lambda: resumes(world))
            fault = world.pause("continue", *faults) if index and faults else ""
            if fault == "close":
                return
            if fault == "abort":
                world.scheduler.start("deadline", abort, world, stream)
                world.pause("continue")
            if fault == "send garbage":
                stream.send([b"\xff" * 4])
            if ranges:
                stream.write_to_slab([block], ranges[index][0])
                world.outcomes |= {"late write"} if name in world.stage else set()
            else:
                stream.send([block])
        stream.send_message(Done())


def write_two_copies(world):
    """Write two copies in one batch."""
    waiting = ["bystander", "old"]
    with closing(world.connect("old", "direct")) as stream:
        items = [StreamWrite(make_write(name), SIZES[name]) for name in waiting]
        stream.send_message(Batch(writes=tuple(items)))
        while waiting:
            grant = stream.receive_message(Grant)
            blocks = [block for _ in range(grant.count) for block in make_blocks(waiting.pop(0))]
            for block, (start, _) in zip(blocks, grant.ranges, strict=False):
                stream.write_to_slab([block], start)
                world.outcomes |= {"late write"} if "old" in world.stage else set()
            stream.send([] if grant.ranges else blocks)
            stream.send_message(Done())


def write_wrongly(world):
    """Try to seal "next" over the previous owner's bytes, or to write it as another client."""
    fault = world.pause("omit a block", "repeat a block", "be another client")
    is_foreign = fault == "be another client"
    request = make_write("next", fault)
    request.blocks = {"omit a block": (0,), "repeat a block": (0, 0)}.get(fault, (0, 1))
    request.checksums = request.checksums[: len(request.blocks)]
    content = make_blocks("late" if is_foreign else "next")
    blocks = [content[block][: SIZES["next"][block]] for block in request.blocks]
    with closing(world.connect("old" if is_foreign else "next", "plain")) as stream:
        stream.send_message(Batch(writes=(StreamWrite(request, tuple(map(len, blocks))),)))
        stream.receive_message(Grant)
        stream.send(blocks)
        stream.send_message(Done())


def abort(world, stream):
    world.pause("abort the stream")
    stream.abort()


def resend_as_message(world, token="w"):
    world.pause("resend")
    world.inbox.append(make_write("old", token))


def answer_fetch(token, name):
    write = make_write(name)
    head = "n2", token, COPIES["late"], write.blocks, SIZES[name]
    return Blocks(*head, "crc32", write.checksums, Tier.DRAM, write.data)


def serve_fetch(world, name="old", faults=()):
    """Be the source of a move. After a recall of its loan, a source sends zeros."""
    world.pause(until=lambda: world.source or name in world.stage)
    if world.source is None:
        return
    with closing(world.source) as stream, suppress(ConnectionError):
        (request,) = stream.receive_message(Batch).reads
        stream.send_message(Response(0, 1, answer_fetch(request.token, name)))
        first, last = make_blocks(name)
        stream.send([first])
        fault = world.pause("continue", *faults)
        if fault != "close":
            stream.send([bytes(len(last)) if fault == "send zeros" else last])


def answer_fetch_with_message(world):
    """Answer an earlier request late, and then the one that follows a broken stream."""
    (token,) = world.node.state.fetch_tokens
    world.pause("answer late")
    world.inbox.append(answer_fetch(token, "old"))
    world.pause(until=lambda: world.sent_reads or "old" in world.sealed)
    if world.sent_reads:
        world.outcomes.add("fell back")
        world.inbox.append(answer_fetch(token, "old"))
    world.pause(until=lambda: "old" in world.sealed)


def await_seal(world):
    world.pause(until=lambda: "old" in world.sealed)


def read(world, path, blocks):
    with closing(world.connect("old", path)) as stream:
        world.pause("request a read")
        token = f"{path}{blocks}"
        stream.send_message(Batch((Read("old", token, COPIES["old"], blocks, False, True),)))
        answer = stream.receive_message(Response).answer
        if type(answer) is Blocks:
            for block in blocks:
                data = stream.receive(SIZES["old"][block])
                if data != make_blocks("old")[block]:
                    assert not any(data), f"a reader of old got {bytes(data)}"
                    assert "old" in world.stage, "a reader of a live copy got zeros"
                world.outcomes.add("read" if any(data) else "read zeros")


def read_shared_memory(world):
    """Copy a chunk in two halves, in a read or from a zero-copy view."""

    def copy_blocks(blocks, checksum="crc32"):
        data = b""
        for half in (slice(64), slice(64, None)):
            world.pause("copy a half")
            data += blocks[0][0][half]
        world.pause("verify")
        world.outcomes |= {"torn copy"} if len(find_owners(data)) > 1 else set()
        return (data,), compute_checksums(checksum, [data])

    slab = Slab(mmap.mmap(world.dram.shared_fd, 0, prot=mmap.PROT_READ))
    loop = SimpleNamespace(
        shared_memory=SimpleNamespace(reader_cache=[("n1", slab)]),
        config=SimpleNamespace(calls_per_s=0),
        machine=SimpleNamespace(state=SimpleNamespace(left={}, routes={})),
        record_local_read=ignore,
    )
    call, chunk = world.pause("read 0", "read 1", "view 0", "view 1").split()
    reader = LocalReader(loop)
    op = GetGroup(make_spec("old").members[int(chunk)])
    expected = (make_blocks("old")[int(chunk)],)
    if call == "read":
        if found := reader._read_shared_memory(op, copy_blocks):
            assert found[0].data == expected, "a read returned other bytes"
            world.outcomes.add("read")
    elif found := reader.view(op):
        data = copy_blocks([[block] for block in found[0].data])[0]
        assert data == expected or not found[1](), "a changed view counts as valid"
    assert found or "old" in world.stage, "a live copy was not found"


def free(world, name="old"):
    """The directory frees a copy after an eviction, a purge or its write's deadline."""
    world.pause("free")
    world.free(name)


def take_over(world, path=""):
    """Store another tenant's copy as soon as the node's allocator has the slots."""
    world.pause("reserve", until=lambda: world.node.state.slots[Tier.DRAM].used == 1)
    if path:
        world.reserve("next")
        world.pause(until=lambda: not world.inbox)
        write(world, path, "next")
    else:
        world.store("next")
    world.pause(until=lambda: "next" in world.sealed)


def revoke(world):
    world.pause("revoke the key", until=lambda: world.is_loop_idle)
    world.streams.close_revoked(lambda client: client != "old")


def time_out(world):
    world.pause("let an hour pass")
    world.now += 3_600
    for each in world.sockets.values():
        each.is_timed_out = True


def erase(world, is_preempted=True):
    """End a purge of "old": the directory requests the erasure once the copy is freed."""
    tier = world.dram
    stale = world.dram._stale
    erase_stale = stale.erase

    def zero_later(zero, **options):
        def pause_and_zero(start, end):
            world.pause(f"zero {start}")
            zero(start, end)

        return erase_stale(pause_and_zero, **options)

    def sleep(_):
        now = world.now
        world.pause("wake", until=lambda: not stale._protected or world.now != now)

    world.patches.setattr(dram, "sleep", sleep)
    if is_preempted:
        stale._lock = SteppedLock(world.scheduler, "stale slots")
        stale.erase = zero_later
    world.pause("erase", until=lambda: world.stage.get("old") == "freed")
    try:
        tier.erase_freed()
    except TierIo:
        world.outcomes.add("erasure failed")
    else:
        world.purged = "old", "late"
        world.outcomes.add("erased")
