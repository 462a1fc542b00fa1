"""Test storage tiers against a dictionary, in seeded random walks.

The walks include writes, seals, reads, releases, corruption, restarts and power losses, and track
which bytes of each instance were written, sealed, corrupted or released. Buffers passed to the tier
are overwritten afterward, and buffers returned by it are checked again at the end. Some steps run
in another thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from attrs import define, field

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import ByteTier, TierCorrupt, TierError, TierFull, TierLost, TierRefused
from pinfold.core.effects import Instance
from pinfold.testing.disk import RecordingFiles, crash_images
from pinfold.testing.faulty_tiers import MemoryTierKit, SsdTierKit
from pinfold.testing.samples import Sample
from pinfold.testing.tiers import TierConformance
from pinfold.verify.simulator.config import Rng

STEPS = 160
COPIES = range(1, 7)
BLOCKS = 4
FOREIGN_FILE = "README"


@define
class ExpectedInstance:
    """The expected state of one instance: its written blocks, and whether it is sealed.

    `damaged` lists the blocks in which a bit was flipped.
    """

    sample: Sample
    blocks: dict[int, bytes] = field(factory=dict)
    sealed: bool = False
    damaged: set[int] = field(factory=set)


class TierWalk:
    """A random walk over one tier, with the contents that the tier must have."""

    def __init__(self, seed: int, kit: TierConformance) -> None:
        self.rng = Rng(seed)
        self.kit = kit
        self.tier: ByteTier = kit.fresh()
        self.instances: dict[int, ExpectedInstance] = {}
        self.released: list[Sample] = []
        self.returned_buffers: list[tuple[bytes, Any]] = []
        self.on_disk = isinstance(kit, SsdTierKit)
        if self.on_disk:
            (kit.folder / "tier" / FOREIGN_FILE).write_text("not ours")

    def make_sample_copy(self, number: int) -> Sample:
        """Return sample copy `number`, placed in unused slots if the tier has slots."""
        taken = {
            slot
            for expected in self.instances.values()
            for slot, _ in expected.sample.instance.slots
        }
        free = [slot for slot in range(self.kit.slots) if slot not in taken]
        start = self.rng.random_below(max(1, len(free) - BLOCKS))
        sizes = (100, 50, 0, 70) if number % 2 else ()
        return self.kit.sample(
            number, sizes, slots=tuple([(slot, 1) for slot in free[start : start + BLOCKS]])
        )

    def pick_stored_copy(self) -> ExpectedInstance | None:
        return self.rng.pick(list(self.instances.values())) if self.instances else None

    def pick_blocks(self) -> tuple[int, ...]:
        return tuple(
            self.rng.random_below(BLOCKS) for _ in range(self.rng.random_below(BLOCKS + 2))
        )

    def write_blocks(self) -> None:
        number = self.rng.pick(COPIES)
        expected = self.instances.get(number) or ExpectedInstance(self.make_sample_copy(number))
        blocks = tuple(dict.fromkeys(self.pick_blocks()))
        good = self.rng.random_below(4) > 0
        data = [
            expected.sample.data[block] if good else bytes(len(expected.sample.data[block]))
            for block in blocks
        ]
        sums = [expected.sample.checksums[block] for block in blocks]
        if not good and self.rng.random_below(2):
            sums = list(compute_checksums(self.kit.checksum, data))
        lent = tuple(bytearray(each) for each in data)
        if expected.sealed:
            with pytest.raises(TierError):
                self.tier.write(
                    expected.sample.instance,
                    expected.sample.spec,
                    blocks or (0,),
                    tuple(sums) or (0,),
                    lent or (b"",),
                )
            return
        if not blocks:
            return
        self.tier.write(expected.sample.instance, expected.sample.spec, blocks, tuple(sums), lent)
        for buffer in lent:
            buffer[:] = b"\xee" * len(buffer)
        self.instances[number] = expected
        expected.blocks.update(zip(blocks, data, strict=True))
        expected.damaged -= set(blocks)

    def put_copy(self) -> None:
        """Write and seal a whole copy, overwriting any earlier unsealed blocks."""
        number = self.rng.pick(COPIES)
        expected = self.instances.get(number) or ExpectedInstance(self.make_sample_copy(number))
        if not expected.sealed:
            self.kit.put(self.tier, expected.sample)
            self.instances[number] = ExpectedInstance(
                expected.sample, dict(enumerate(expected.sample.data)), True
            )

    def check_malformed_writes(self) -> None:
        expected = self.pick_stored_copy()
        if expected is None or expected.sealed:
            return
        sample = expected.sample
        data = expected.sample.data[0]
        for blocks, buffers in (
            ((0,), (data + b"x",)),
            ((0,), (data[:-1],)),
            ((BLOCKS,), (data,)),
            ((0,), ()),
        ):
            with pytest.raises(TierRefused):
                self.tier.write(sample.instance, sample.spec, blocks, sample.checksums[:1], buffers)

    def verify_instance(self) -> None:
        expected = self.pick_stored_copy()
        if expected is None:
            return
        sample = expected.sample
        right = self.rng.random_below(4) > 0
        manifest = sample.manifest if right else bytes(reversed(sample.manifest))
        intact = not expected.damaged and all(
            expected.blocks.get(block) == sample.data[block] for block in range(BLOCKS)
        )
        if len(expected.blocks) < BLOCKS:
            with pytest.raises(TierLost):
                self.tier.verify(sample.instance, sample.spec, manifest)
        elif right and intact:
            assert self.tier.verify(sample.instance, sample.spec, manifest) == manifest
            expected.sealed = True
        else:
            with pytest.raises(TierCorrupt):
                self.tier.verify(sample.instance, sample.spec, manifest)

    def load_blocks(self) -> None:
        expected = self.pick_stored_copy()
        if expected is None:
            return
        sample = expected.sample
        blocks = self.pick_blocks()
        if not expected.sealed:
            with pytest.raises(TierLost):
                self.tier.load(sample.instance, sample.spec, blocks or (0,))
        elif expected.damaged & set(blocks):
            with pytest.raises(TierCorrupt):
                self.tier.load(sample.instance, sample.spec, blocks)
        else:
            sums, data = self.tier.load(sample.instance, sample.spec, blocks)
            assert tuple(sums) == tuple(sample.checksums[block] for block in blocks)
            assert [bytes(each) for each in data] == [sample.data[block] for block in blocks]
            self.returned_buffers += [(bytes(each), each) for each in data]

    def release_instance(self) -> None:
        number = self.rng.pick(COPIES)
        expected = self.instances.pop(number, None)
        sample = expected.sample if expected is not None else self.make_sample_copy(number)
        self.tier.release(sample.instance)
        self.released.append(sample)
        with pytest.raises(TierLost):
            self.tier.load(sample.instance, sample.spec, (0,))

    def release_freed_copies_again(self) -> None:
        """Release old instances again. A newer instance of the same copy must be unaffected."""
        held = [expected.sample.instance for expected in self.instances.values()]
        for sample in self.released[-3:]:
            if sample.instance not in held:
                self.tier.release(sample.instance)

    def corrupt_block(self) -> None:
        expected = self.pick_stored_copy()
        if expected is None:
            return
        block = self.rng.pick([block for block in range(BLOCKS) if expected.sample.data[block]])
        if (
            expected.blocks.get(block) == expected.sample.data[block]
            and block not in expected.damaged
        ):
            self.kit.turn_a_bit(self.tier, expected.sample, block)
            expected.damaged.add(block)

    def check_scan(self) -> None:
        found = [each.copy.revision for each in self.tier.scan().found]
        # A disk scan reads the data and finds corruption; a memory scan does not.
        reads_data = self.on_disk
        assert found == [
            number
            for number, expected in sorted(self.instances.items())
            if expected.sealed and not (reads_data and expected.damaged)
        ]
        assert [copy.revision for copy in self.tier.copies()] == sorted(self.instances)
        if self.on_disk:
            assert (self.kit.folder / "tier" / FOREIGN_FILE).read_text() == "not ours"

    def reopen_and_check(self) -> None:
        """Close and reopen the tier. Only sealed copies on disk must survive."""
        if self.on_disk:
            with pytest.raises(TierRefused):
                self.kit.open_tier()
        self.tier.close()
        for call in (
            self.tier.scan,
            self.tier.copies,
            lambda: self.tier.release(Instance(self.make_sample_copy(1).copy, self.kit.tier)),
        ):
            with pytest.raises(TierRefused):
                call()
        self.tier = self.kit.fresh()
        self.instances = {
            number: expected
            for number, expected in self.instances.items()
            if self.on_disk and expected.sealed
        }
        self.check_scan()

    def step(self) -> None:
        steps: list[Callable[[], None]] = (
            [self.write_blocks] * 5
            + [self.put_copy] * 3
            + [self.verify_instance] * 3
            + [self.load_blocks] * 4
        )
        steps += [
            self.release_instance,
            self.release_freed_copies_again,
            self.corrupt_block,
            self.corrupt_block,
            self.corrupt_block,
            self.check_scan,
            self.check_scan,
            self.check_malformed_writes,
        ]
        if self.rng.random_below(40) == 0:
            self.reopen_and_check()
        step = self.rng.pick(steps)
        try:
            if self.rng.random_below(8) == 0:
                with ThreadPoolExecutor(1) as other:
                    other.submit(step).result()
            else:
                step()
        except TierError as error:
            raise AssertionError(
                f"the tier failed a valid operation in {step.__name__}: {error}"
            ) from error


@contextmanager
def set_up_conformance_suite(suite_class: type[TierConformance]) -> Iterator[TierConformance]:
    case = suite_class()
    case.setup_method()
    try:
        yield case
    finally:
        case.teardown_method()


@pytest.mark.parametrize("kit", [MemoryTierKit, SsdTierKit])
@pytest.mark.parametrize("seed", range(4))
def test_tier_matches_dictionary_model(kit: type[TierConformance], seed: int) -> None:
    with set_up_conformance_suite(kit) as case:
        walk = TierWalk(seed, case)
        for _ in range(STEPS):
            walk.step()
        walk.check_scan()
        assert [bytes(each) for _, each in walk.returned_buffers] == [
            seen for seen, _ in walk.returned_buffers
        ]


@pytest.mark.parametrize("kit", [MemoryTierKit, SsdTierKit])
def test_full_tier_does_not_leak_capacity(kit: type[TierConformance]) -> None:
    with set_up_conformance_suite(kit) as case:
        tier = case.open_small_tier()
        assert tier is not None
        case.keep(tier)
        rng = Rng(5)
        for _ in range(12):
            first, second = case.sample(1, slots=((0, 4),)), case.sample(2, slots=((4, 4),))
            try:
                case.put(tier, first)
            except TierFull as error:
                raise AssertionError("the tier is empty but reports that it is full") from error
            for _ in range(rng.random_below(3)):
                with pytest.raises(TierFull):
                    case.write(tier, second)
            case.assert_readable(tier, first)
            tier.release(first.instance)
            assert tier.copies() == ()


@pytest.mark.parametrize("seed", range(2))
def test_ssd_tier_keeps_sealed_copies_after_power_loss(seed: int) -> None:
    """Copies are written, sealed and released at random, and the power fails at random points."""
    rng = Rng(seed)
    with set_up_conformance_suite(SsdTierKit) as case:
        assert isinstance(case, SsdTierKit)
        files = RecordingFiles(case.folder / "tier")
        tier = case.keep(case.open_in(case.folder / "tier", files))
        samples = {number: case.sample(number, (40, 0, 30, 20)) for number in COPIES}
        sealed: set[int] = set()
        for _ in range(14):
            number = rng.pick(COPIES)
            if number in sealed:
                files.mark(f"-{number}")
                sealed.remove(number)
                tier.release(samples[number].instance)
            else:
                case.write(tier, samples[number])
                if rng.random_below(4):
                    tier.verify(
                        samples[number].instance, samples[number].spec, samples[number].manifest
                    )
                    files.mark(f"+{number}")
                    sealed.add(number)
                else:
                    tier.release(samples[number].instance)
        tier.close()
        for index, image in enumerate(crash_images(files.log)):
            if rng.random_below(3):
                continue
            image.write_to(case.folder / f"image-{index}")
            recovered_tier = case.keep(case.open_in(case.folder / f"image-{index}"))
            report = recovered_tier.scan()
            last = {int(mark[1:]): mark[0] for mark in image.marks}
            recovered = {found.copy.revision for found in report.found}
            assert recovered >= {number for number, sign in last.items() if sign == "+"}, (
                image.story
            )
            assert report.damaged == (), image.story
            for found in report.found:
                case.assert_readable(recovered_tier, samples[found.copy.revision])
            recovered_tier.close()
