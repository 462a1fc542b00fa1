"""Tests of both storage I/O executors, inline and threaded: completions, failures, delays, bugs."""

import select
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from pinfold.backends.tier import TierCorrupt, TierError, TierFull, TierIo, TierLost, TierRefused
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.executor import InlineExecutor, ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier, PhantomTier
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.commands import Spec
from pinfold.core.driver import Driver
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import (
    BlocksLoaded,
    BlocksStored,
    Completion,
    InstanceCloned,
    InstanceReleased,
    InstanceVerified,
    StoreListed,
    WorkFailed,
)
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Reason, Tier
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.core.requests import Payload
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from tests.support.executor_harness import (
    STORE,
    AnyExecutor,
    make_copy_to_ssd_operation,
    make_sample_copy_in_dram,
    make_ssd_write,
    make_tier_instance_of_copy,
    run_operation,
    wait_for_completions,
)
from tests.support.waiting import WAIT_S

put = TierConformance.put
assert_readable = TierConformance.assert_readable


@pytest.fixture(params=["inline", "threaded"])
def make_executor(request: pytest.FixtureRequest) -> Iterator[Callable[..., AnyExecutor]]:
    executors: list[AnyExecutor] = []

    def build_executor(
        tiers: dict[Tier, Any], stores: dict[NodeName, Any] | None = None
    ) -> AnyExecutor:
        kind = InlineExecutor if request.param == "inline" else ThreadedExecutor
        executors.append(kind(tiers, stores))
        return executors[-1]

    yield build_executor
    for executor in executors:
        executor.close()


def make_inventory_entry(copy: CopyId, sample: Sample) -> InventoryEntry:
    """Return the inventory entry of a complete, verified object in a shared store."""
    spec = sample.spec
    return InventoryEntry(
        copy, Condition.VERIFIED, sample.manifest, Tier.REMOTE_SSD, len(spec.sizes), spec
    )


def test_group_round_trips_through_all_tiers(
    make_executor: Callable[..., AnyExecutor], tmp_path: Path
) -> None:
    ssd = SsdTier(tmp_path / "ssd")
    store = RemoteDirectoryStore(tmp_path / "store")
    executor = make_executor({Tier.DRAM: DramTier(8), Tier.SSD: ssd}, {STORE: store})
    sample = make_sample_copy_in_dram(1)
    copy = sample.copy
    spec = sample.spec
    remote_copy = CopyId(0, 2, 0)
    assert run_operation(
        executor, StoreBlocks(1, sample.instance, spec, (1,), sample.checksums[1:], sample.data[1:])
    ) == BlocksStored(1, copy)
    run_operation(
        executor, StoreBlocks(2, sample.instance, spec, (0,), sample.checksums[:1], sample.data[:1])
    )
    assert run_operation(
        executor, VerifyInstance(3, sample.instance, spec, sample.manifest)
    ) == InstanceVerified(3, copy, sample.manifest)
    demote = CloneInstance(
        4, sample.instance, make_tier_instance_of_copy(copy, Tier.SSD), spec, sample.manifest
    )
    assert run_operation(executor, demote) == InstanceCloned(4, copy, sample.manifest)
    assert run_operation(executor, ReleaseInstance(5, sample.instance)) == InstanceReleased(5, copy)
    assert run_operation(executor, ReleaseInstance(6, sample.instance)) == InstanceReleased(6, copy)
    spill = CloneInstance(
        7,
        make_tier_instance_of_copy(copy, Tier.SSD),
        make_tier_instance_of_copy(remote_copy, Tier.REMOTE_SSD),
        spec,
        sample.manifest,
    )
    assert run_operation(executor, spill) == InstanceCloned(7, remote_copy, sample.manifest)
    assert run_operation(executor, ListStore(8, STORE)) == StoreListed(8, STORE, (remote_copy,))
    listed = run_operation(executor, ListStore(8, STORE, (remote_copy, copy)))
    assert listed == StoreListed(
        8, STORE, (remote_copy,), (make_inventory_entry(remote_copy, sample),)
    ), "a sought object that exists is listed with its metadata"
    fetch = CloneInstance(
        9,
        make_tier_instance_of_copy(remote_copy, Tier.REMOTE_SSD),
        make_tier_instance_of_copy(copy, Tier.DRAM, ((5, 1), (3, 1))),
        spec,
        sample.manifest,
    )
    assert run_operation(executor, fetch) == InstanceCloned(
        9, copy, sample.manifest, sample.checksums
    )
    loaded = run_operation(
        executor,
        LoadBlocks(10, make_tier_instance_of_copy(copy, Tier.DRAM, ((5, 1), (3, 1))), spec, (1, 0)),
    )
    assert isinstance(loaded, BlocksLoaded)
    assert (loaded.job, loaded.copy, loaded.checksums) == (
        10,
        copy,
        (sample.checksums[1], sample.checksums[0]),
    )
    assert [bytes(buffer) for buffer in loaded.data] == [sample.data[1], sample.data[0]]
    ssd.close()
    store.close()


def test_executor_that_stores_no_data_gives_same_manifests() -> None:
    executor = InlineExecutor.without_payloads([Tier.DRAM, Tier.SSD], [STORE])
    sample = make_sample_copy_in_dram(1)
    remote_copy = CopyId(0, 2, 0)
    run_operation(
        executor, StoreBlocks(1, sample.instance, sample.spec, sample.blocks, sample.checksums)
    )
    assert run_operation(
        executor, VerifyInstance(2, sample.instance, sample.spec, sample.manifest)
    ) == InstanceVerified(2, sample.copy, sample.manifest)
    spill = CloneInstance(
        3,
        sample.instance,
        make_tier_instance_of_copy(remote_copy, Tier.REMOTE_SSD),
        sample.spec,
        sample.manifest,
    )
    assert run_operation(executor, spill) == InstanceCloned(3, remote_copy, sample.manifest)
    loaded = run_operation(
        executor,
        LoadBlocks(4, make_tier_instance_of_copy(remote_copy, Tier.REMOTE_SSD), sample.spec, (1,)),
    )
    assert loaded == BlocksLoaded(4, remote_copy, sample.checksums[1:], ())
    assert run_operation(executor, ListStore(5, STORE)) == StoreListed(5, STORE, (remote_copy,))
    shared = {STORE: PhantomTier()}
    run_operation(
        InlineExecutor.without_payloads([], shared),
        StoreBlocks(
            1, make_tier_instance_of_copy(remote_copy, Tier.REMOTE_SSD), sample.spec, (), ()
        ),
    )
    assert run_operation(
        InlineExecutor.without_payloads([], shared), ListStore(2, STORE)
    ) == StoreListed(2, STORE, (remote_copy,))


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (TierFull("full"), Reason.NO_SPACE),
        (TierCorrupt("corrupt"), Reason.CORRUPT),
        (TierLost("lost"), Reason.LOST),
        (TierIo("io"), Reason.FAILED),
        (TierRefused("refused"), Reason.FAILED),
    ],
)
def test_tier_error_becomes_failure_with_reason(
    make_executor: Callable[..., AnyExecutor], error: Any, reason: Reason
) -> None:
    tier = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = make_executor({Tier.DRAM: tier})
    put(tier, sample)
    tier.fail("load", error)
    assert run_operation(executor, LoadBlocks(1, sample.instance, sample.spec, (0,))) == WorkFailed(
        1, sample.copy, reason, str(error)
    )
    assert isinstance(
        run_operation(executor, LoadBlocks(2, sample.instance, sample.spec, (0,))), BlocksLoaded
    )


def run_catching_tier_error(executor: AnyExecutor, effect: Any) -> Completion | TierError:
    """Run an effect. Return its completion, or the tier error if one escapes the executor."""
    try:
        return run_operation(executor, effect)
    except TierError as error:
        return error


@pytest.mark.parametrize("operation", ["write", "verify", "load", "release"])
def test_executor_continues_after_tier_failure(
    make_executor: Callable[..., AnyExecutor], operation: str
) -> None:
    """A tier's error becomes a `WorkFailed` completion.

    It is never raised to the caller, and later operations still run.
    """
    tier = MemoryTier()
    first = make_sample_copy_in_dram(1)
    second = make_sample_copy_in_dram(2, 2)
    executor = make_executor({Tier.DRAM: tier})
    put(tier, second)
    effects: dict[str, Any] = {
        "write": StoreBlocks(
            1, first.instance, first.spec, first.blocks, first.checksums, first.data
        ),
        "verify": VerifyInstance(1, second.instance, second.spec, second.manifest),
        "load": LoadBlocks(1, second.instance, second.spec, (0,)),
        "release": ReleaseInstance(1, second.instance),
    }
    copy = (first if operation == "write" else second).copy
    tier.fail(operation, TierIo("the disk is not responding"))
    assert run_catching_tier_error(executor, effects[operation]) == WorkFailed(
        1, copy, Reason.FAILED, "the disk is not responding"
    )
    loaded = run_catching_tier_error(executor, LoadBlocks(2, second.instance, second.spec, (0, 1)))
    assert isinstance(loaded, BlocksLoaded)
    assert tuple(bytes(block) for block in loaded.data) == second.data


def test_write_to_full_tier_fails_with_no_space(make_executor: Callable[..., AnyExecutor]) -> None:
    """`BlocksStored` promises that the bytes are stored (COPY-1).

    A full device must give `NO_SPACE` instead, and the copy must not be readable.
    """
    first, second = make_sample_copy_in_dram(1), make_sample_copy_in_dram(2, 2)
    tier = MemoryTier(capacity_bytes=sum(first.spec.sizes))
    executor = make_executor({Tier.DRAM: tier})
    completions = [
        run_operation(
            executor,
            StoreBlocks(job, each.instance, each.spec, each.blocks, each.checksums, each.data),
        )
        for job, each in enumerate((first, second))
    ]
    assert completions[0] == BlocksStored(0, first.copy)
    assert isinstance(completions[1], WorkFailed)
    assert (completions[1].copy, completions[1].reason) == (second.copy, Reason.NO_SPACE)
    assert isinstance(
        run_operation(executor, VerifyInstance(2, second.instance, second.spec, second.manifest)),
        WorkFailed,
    )
    assert run_operation(
        executor, VerifyInstance(3, first.instance, first.spec, first.manifest)
    ) == InstanceVerified(3, first.copy, first.manifest)


def test_storing_blocks_does_not_modify_input_buffers(
    make_executor: Callable[..., AnyExecutor],
) -> None:
    """The buffers belong to the caller, and are not written during or after the store (USE-1)."""
    sample = make_sample(1)
    executor = make_executor({Tier.SSD: MemoryTier()})
    buffers = tuple(bytearray(block) for block in sample.data)
    assert run_operation(
        executor,
        StoreBlocks(1, sample.instance, sample.spec, sample.blocks, sample.checksums, buffers),
    ) == BlocksStored(1, sample.copy)
    assert tuple(bytes(block) for block in buffers) == sample.data


def test_failed_verification_names_the_corrupt_block(
    make_executor: Callable[..., AnyExecutor],
) -> None:
    tier = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = make_executor({Tier.DRAM: tier})
    run_operation(
        executor,
        StoreBlocks(1, sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data),
    )
    tier.corrupt(sample.copy, 1)
    failed = run_operation(
        executor, VerifyInstance(2, sample.instance, sample.spec, sample.manifest)
    )
    assert isinstance(failed, WorkFailed)
    assert failed.reason is Reason.CORRUPT
    assert "block 1" in failed.detail


def test_operation_on_missing_tier_fails(make_executor: Callable[..., AnyExecutor]) -> None:
    executor = make_executor({Tier.DRAM: MemoryTier()})
    sample = make_sample_copy_in_dram(1)
    ssd = run_operation(
        executor,
        VerifyInstance(
            1, make_tier_instance_of_copy(sample.copy, Tier.SSD), sample.spec, sample.manifest
        ),
    )
    assert ssd == WorkFailed(1, sample.copy, Reason.FAILED, "this node has no SSD")
    store = run_operation(
        executor, ReleaseInstance(2, make_tier_instance_of_copy(sample.copy, Tier.REMOTE_SSD))
    )
    assert store == WorkFailed(2, sample.copy, Reason.FAILED, "this node has no store")
    listed = run_operation(executor, ListStore(3, STORE))
    assert listed == WorkFailed(3, NO_COPY, Reason.FAILED, "this node has no store store")


@pytest.mark.parametrize(
    ("operation", "error", "reason"),
    [
        ("write", TierFull("full"), Reason.NO_SPACE),
        ("write", TierIo("io"), Reason.FAILED),
        ("verify", TierCorrupt("corrupt"), Reason.FAILED),
        ("verify", TierLost("lost"), Reason.FAILED),
    ],
)
def test_failed_clone_leaves_nothing_at_target(
    make_executor: Callable[..., AnyExecutor], operation: str, error: Any, reason: Reason
) -> None:
    source = MemoryTier()
    target = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: target})
    put(source, sample)
    target.fail(operation, error)
    failed = run_operation(executor, make_copy_to_ssd_operation(1, sample))
    assert isinstance(failed, WorkFailed)
    assert (failed.copy, failed.reason) == (sample.copy, reason)
    assert target.copies() == ()
    assert_readable(source, sample)
    assert run_operation(executor, make_copy_to_ssd_operation(2, sample)) == InstanceCloned(
        2, sample.copy, sample.manifest
    )


def test_clone_reports_corrupt_or_lost_source(make_executor: Callable[..., AnyExecutor]) -> None:
    source = MemoryTier()
    target = MemoryTier()
    first = make_sample_copy_in_dram(1)
    second = make_sample_copy_in_dram(2, 2)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: target})
    put(source, first)
    other = CloneInstance(
        1,
        first.instance,
        make_tier_instance_of_copy(first.copy, Tier.SSD),
        first.spec,
        second.manifest,
    )
    failed = run_operation(executor, other)
    assert isinstance(failed, WorkFailed)
    assert (failed.reason, target.copies()) == (Reason.CORRUPT, ())
    source.corrupt(first.copy, 1)
    for effect, reason in [
        (make_copy_to_ssd_operation(2, first), Reason.CORRUPT),
        (make_copy_to_ssd_operation(3, second), Reason.LOST),
    ]:
        failed = run_operation(executor, effect)
        assert isinstance(failed, WorkFailed)
        assert failed.reason is reason
    assert target.copies() == ()


def test_clone_does_not_overwrite_an_already_published_target(
    make_executor: Callable[..., AnyExecutor],
) -> None:
    source = MemoryTier()
    target = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: target})
    put(source, sample)
    assert isinstance(
        run_operation(executor, make_copy_to_ssd_operation(1, sample)), InstanceCloned
    )
    again = run_operation(executor, make_copy_to_ssd_operation(2, sample))
    assert isinstance(again, WorkFailed)
    assert again.reason is Reason.FAILED
    assert target.scan().found[0].manifest == sample.manifest


def test_failed_clone_reports_cleanup_error_too(make_executor: Callable[..., AnyExecutor]) -> None:
    source = MemoryTier()
    target = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: target})
    put(source, sample)
    target.fail("verify", TierIo("no verify"))
    target.fail("release", TierIo("no release"))
    failed = run_operation(executor, make_copy_to_ssd_operation(1, sample))
    assert isinstance(failed, WorkFailed)
    assert "no verify" in failed.detail
    assert "no release" in failed.detail


def test_large_clone_is_split_into_bounded_writes(
    make_executor: Callable[..., AnyExecutor], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pinfold.backends.tiers.tierset.CLONE_BYTES_MAX", 250)
    source, target = MemoryTier(), _WriteRecordingTier()
    sample = make_sample(1, (100,) * 7 + (400,), tier=Tier.DRAM)
    put(source, sample)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: target})
    assert isinstance(
        run_operation(executor, make_copy_to_ssd_operation(1, sample)), InstanceCloned
    )
    assert target.writes == [(0, 1), (2, 3), (4, 5), (6,), (7,)]


@pytest.mark.parametrize(("tier", "pieces"), [(Tier.SSD, 2), (Tier.HBM, 0)])
def test_only_a_clone_to_the_disk_shows_progress_with_each_piece(
    monkeypatch: pytest.MonkeyPatch, tier: Tier, pieces: int
) -> None:
    monkeypatch.setattr("pinfold.backends.tiers.tierset.CLONE_BYTES_MAX", 100)
    put(source := MemoryTier(), sample := make_sample_copy_in_dram(1))
    tiers = TierSet({Tier.DRAM: source, tier: MemoryTier()}, {})
    target = make_tier_instance_of_copy(sample.copy, tier)
    cloned = tiers.run(CloneInstance(1, sample.instance, target, sample.spec, sample.manifest))
    assert (type(cloned), tiers.written_pieces) == (InstanceCloned, pieces)


class _WriteRecordingTier(MemoryTier):
    def __init__(self) -> None:
        super().__init__()
        self.writes: list[tuple[int, ...]] = []

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self.writes.append(tuple(blocks))
        super().write(instance, spec, blocks, checksums, data)


def test_invariant_violation_is_raised_by_every_poll(
    make_executor: Callable[..., AnyExecutor],
) -> None:
    tier = MemoryTier()
    executor = make_executor({Tier.DRAM: tier})
    first, second = (
        make_sample_copy_in_dram(1),
        make_sample_copy_in_dram(2),
    )  # both copies use the same slots
    run_operation(
        executor,
        StoreBlocks(1, first.instance, first.spec, (0,), first.checksums[:1], first.data[:1]),
    )
    executor.submit(
        StoreBlocks(2, second.instance, second.spec, (0,), second.checksums[:1], second.data[:1])
    )
    for _ in range(2):
        with pytest.raises(InvariantViolation, match="USE-1"):
            executor.poll()


def test_wrong_manifest_from_tier_is_rejected(make_executor: Callable[..., AnyExecutor]) -> None:
    class WrongManifestTier(PhantomTier):
        def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
            return b"something else"

    sample = make_sample_copy_in_dram(1)
    source = PhantomTier()
    put(source, sample)
    executor = make_executor({Tier.DRAM: source, Tier.SSD: WrongManifestTier()})
    failed = run_operation(
        executor,
        VerifyInstance(
            1, make_tier_instance_of_copy(sample.copy, Tier.SSD), sample.spec, sample.manifest
        ),
    )
    assert isinstance(failed, WorkFailed)
    assert failed.reason is Reason.CORRUPT
    assert isinstance(run_operation(executor, make_copy_to_ssd_operation(2, sample)), WorkFailed)


def test_delaying_one_tier_does_not_delay_completions_of_others() -> None:
    slow = MemoryTier()
    fast = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    executor = InlineExecutor({Tier.DRAM: fast, Tier.SSD: slow})
    put(fast, sample)
    slow.delay()
    executor.submit(make_copy_to_ssd_operation(1, sample))
    executor.submit(LoadBlocks(2, sample.instance, sample.spec, ()))
    assert [completion.job for completion in executor.poll()] == [2]
    assert (executor.poll(), executor.pending) == ([], 1)
    assert slow.copies() == (sample.copy,)  # the clone has run; only its completion is withheld
    slow.resume()
    assert [completion.job for completion in executor.poll()] == [1]


def test_memory_tier_simulates_loss_and_crash() -> None:
    durable = MemoryTier(durable=True)
    volatile = MemoryTier(capacity_bytes=1000)
    first, second = make_sample_copy_in_dram(1), make_sample_copy_in_dram(2, 2)
    for tier in (durable, volatile):
        put(tier, first)
        TierConformance.write(tier, second)
        tier.fail("load", times=5)
        tier.crash()
    assert (durable.copies(), volatile.copies(), volatile.used_bytes) == ((first.copy,), (), 0)
    assert_readable(durable, first)
    durable.lose(first.copy)
    expect_error(TierLost, durable.load, first.instance, first.spec, (0,))
    expect_error(TierRefused, durable.fail, "no-such-operation")


def test_driver_accepts_either_executor(make_executor: Callable[..., AnyExecutor]) -> None:
    class TransferMachine:
        def step(self, event: Any, now: int) -> Ready:
            return Ready(transfer=(event,))

    class UnusedWire:
        def send(self, target: str, message: Any) -> None:
            raise AssertionError("nothing is to be sent")

    executor = make_executor({Tier.SSD: MemoryTier()})
    sample = make_sample(1)
    driver = Driver(TransferMachine(), wire=UnusedWire(), bytework=executor)
    driver.handle(make_ssd_write(1, 7), 0)
    assert executor.poll() == []
    driver.flush()
    assert wait_for_completions(executor, 1) == [BlocksStored(7, sample.copy)]


def test_large_memory_transfers_leave_the_submitting_thread() -> None:
    size = 4 << 20
    threads = []

    class ThreadRecordingTier(DramTier):
        def _compute_checksums(self, stored):
            threads.append(threading.get_ident())
            return super()._compute_checksums(stored)

    tier = ThreadRecordingTier(2 * size // 4_096)
    executor = ThreadedExecutor({Tier.DRAM: tier}, inline_bytes_max=size // 2)
    for number, slots in enumerate([range(1), range(1, 1 + size // 4_096)], 1):
        sample = make_sample(number, (4_096 * len(slots),), slots=tuple(slots), tier=Tier.DRAM)
        tier.write(sample.instance, sample.spec, (0,), sample.checksums, sample.data)
        executor.submit(VerifyInstance(number, sample.instance, sample.spec, sample.manifest))
    assert select.select([executor], [], [], 10)[0]
    assert [type(each) for each in executor.poll()] == [InstanceVerified] * 2
    assert [thread == threading.get_ident() for thread in threads] == [True, False]
    assert executor.close()
    tier.close()


def test_memory_transfers_in_threads_do_not_wait_for_a_hung_disk() -> None:
    is_disk_back = threading.Event()

    class HungTier(MemoryTier):
        def write(self, *args):
            is_disk_back.wait()

    dram = DramTier(2)
    executor = ThreadedExecutor(
        {Tier.DRAM: dram, Tier.SSD: HungTier()}, workers=1, inline_bytes_max=0
    )
    on_disk = make_sample(1)
    in_memory = make_sample(2, (99,), slots=(0,), tier=Tier.DRAM)
    for job, sample in enumerate([on_disk, *[in_memory] * 20]):
        executor.submit(
            StoreBlocks(
                job, sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data
            )
        )
    done: list[Completion] = []
    while len(done) < 20 and select.select([executor], [], [], WAIT_S)[0]:
        done += executor.poll()
    is_disk_back.set()
    assert sorted(each.job for each in done) == list(range(1, 21))
    assert executor.close()
    dram.close()
