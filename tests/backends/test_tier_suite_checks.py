"""Each check of the tier conformance suite decides a verdict: one small fault fails its test."""

from contextlib import suppress
from itertools import count
from unittest import SkipTest

import pytest
from attrs import evolve

from pinfold.backends.tier import TierError, TierIo, TierLost, TierRefused
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.testing import FolderTierConformance, MemoryTier
from pinfold.testing.faulty_tiers import MemoryTierKit, SsdTierKit
from pinfold.testing.tiers import list_suite_tests
from tests.support.blob_stores import DictBlobs


class BlobTierKit(FolderTierConformance):
    make = BlobTier

    def setup_method(self):
        super().setup_method()
        self.values = {}

    def open_in(self, directory):
        return type(self).make(DictBlobs(self.values))


def run_test(kit, words, **attributes):
    """Run the one test of `kit` that has `words` in its name, and return its exception, if any."""
    (name,) = (name for name in list_suite_tests(kit) if words in name)
    case = type("Kit", (kit,), attributes)()
    case.setup_method()
    try:
        getattr(case, name)()
    except (AssertionError, SkipTest, TierError, OSError) as error:
        return error
    finally:
        case.teardown_method()
    return None


def assert_fails(kit, words, **attributes):
    assert isinstance(run_test(kit, words, **attributes), AssertionError | TierError | OSError)


def intercept(kit, method, change):
    """Return a factory of tiers that call `change(call)` when the suite calls `method`."""

    class Proxy:
        def __init__(self, *args, **options):
            self._tier = kit.make(*args, **options)

        @property
        def __class__(self):
            return type(self._tier)

        def __getattr__(self, name):
            found = getattr(self._tier, name)
            if name != method:
                return found
            return lambda *args, **options: change(lambda: found(*args, **options))

    return Proxy


@pytest.mark.parametrize(
    ("kit", "words", "method", "errors"),
    [
        (MemoryTierKit, "unsealed_copy_cannot_be_read", "load", 2),
        (MemoryTierKit, "missing_block", "verify", 2),
        (MemoryTierKit, "another_manifest", "verify", 1),
        (MemoryTierKit, "verification_reads", "verify", 2),
        (MemoryTierKit, "turned_bit", "load", 2),
        (MemoryTierKit, "never_written_again", "write", 1),
        (MemoryTierKit, "malformed_request", "write", 8),
        (MemoryTierKit, "malformed_request", "load", 2),
        (MemoryTierKit, "released_copy_is_gone", "find", 1),
        (MemoryTierKit, "released_copy_is_gone", "load", 2),
        (MemoryTierKit, "released_copy_is_gone", "verify", 2),
        (MemoryTierKit, "full_tier", "write", 1),
        (MemoryTierKit, "full_tier", "verify", 1),
        *[
            (SsdTierKit, "folder_that_is_away", method, 2)
            for method in ("copies", "scan", "load", "verify", "release", "write")
        ],
        (SsdTierKit, "somebody_else", "copies", 1),
        (SsdTierKit, "before_marks", "claim", 2),
        (SsdTierKit, "not_readable_after_reopening", "load", 2),
        (SsdTierKit, "not_readable_after_reopening", "verify", 2),
        (SsdTierKit, "cannot_be_read_for_damaged", "find", 1),
        (BlobTierKit, "not_shared", "load", 1),
        (BlobTierKit, "fence", "load", 2),
    ],
)
def test_suite_fails_a_tier_that_hides_any_one_error(kit, words, method, errors):
    def hide_error(hidden):
        numbers = count()

        def change(call):
            try:
                return call()
            except TierError:
                if next(numbers) != hidden:
                    raise
                return None

        return change

    for hidden in range(errors):
        assert_fails(kit, words, make=intercept(kit, method, hide_error(hidden)))
    assert run_test(kit, words, make=intercept(kit, method, hide_error(None))) is None


@pytest.mark.parametrize(
    ("kit", "words", "loads"),
    [
        (MemoryTierKit, "what_was_written", 2),
        (MemoryTierKit, "every_checksum", 1),
        (MemoryTierKit, "before_sealing_is_replaced", 1),
        (MemoryTierKit, "each_others_bytes", 4),
        (MemoryTierKit, "given_buffers", 1),
        (MemoryTierKit, "different_threads", 1),
        (MemoryTierKit, "never_written_again", 1),
        (MemoryTierKit, "malformed_request", 1),
        (MemoryTierKit, "other_copies_alone", 2),
        (MemoryTierKit, "late_release", 1),
        (MemoryTierKit, "full_tier", 2),
        (SsdTierKit, "survive_reopening", 1),
        (SsdTierKit, "folder_that_is_away", 1),
        (SsdTierKit, "before_marks", 1),
        (SsdTierKit, "power_loss", 1),
        (BlobTierKit, "not_shared", 1),
    ],
)
def test_suite_fails_a_tier_that_returns_zeros_from_any_one_load(kit, words, loads):
    def zero_load(zeroed):
        numbers = count()

        def change(call):
            checksums, data = call()
            if next(numbers) == zeroed:
                data = tuple(bytes(len(block)) for block in data)
            return checksums, data

        return change

    for zeroed in range(loads):
        assert_fails(kit, words, make=intercept(kit, "load", zero_load(zeroed)))


class RemembersFailedVerification(MemoryTier):
    failure = None

    def verify(self, instance, spec, manifest):
        if self.failure:
            raise self.failure
        try:
            return super().verify(instance, spec, manifest)
        except TierError as error:
            self.failure = error if self.copies() else None
            raise


class RemembersWrites(MemoryTier):
    written = frozenset()

    def write(self, instance, *args):
        super().write(instance, *args)
        self.written |= {instance.copy}


class RefusesUnknownRelease(RemembersWrites):
    def release(self, instance):
        if instance.copy not in self.written:
            raise TierLost("never written")
        super().release(instance)


class RefusesSecondRelease(RemembersWrites):
    def release(self, instance):
        if instance.copy in self.written.difference(self.copies()):
            raise TierLost("already released")
        super().release(instance)


class RefusesReusedCopyId(RemembersWrites):
    def write(self, instance, *args):
        if instance.copy in self.written.difference(self.copies()):
            raise TierRefused("already released")
        super().write(instance, *args)


class ReleasesOnlySealedCopies(MemoryTier):
    def release(self, instance):
        if instance.copy in [found.copy for found in self.scan().found]:
            super().release(instance)


class ReleasesEverySealedCopy(MemoryTier):
    def release(self, instance):
        if instance.copy in self.copies():
            for found in self.scan().found:
                self.lose(found.copy)


class ServesLastCopyAfterClose(MemoryTier):
    cached = None

    def verify(self, instance, spec, manifest):
        super().verify(instance, spec, manifest)
        self.cached = super().load(instance, spec, (0,))
        return manifest

    def load(self, *args):
        return self.cached or super().load(*args)


class FailsSecondClose(MemoryTier):
    closes = 0

    def close(self):
        self.closes += 1
        if self.closes == 2:
            raise TierIo("already closed")
        super().close()


class ExposesUnsealedFiles(SsdTier):
    def write(self, *args):
        super().write(*args)
        self.set_mode(0o644)

    def verify(self, *args):
        self.set_mode(0o600)
        return super().verify(*args)

    def set_mode(self, mode):
        for path in self._files.directory.glob("*.part"):
            path.chmod(mode)


class LeavesUsedFolderUnmarked(SsdTier):
    def claim(self, mark, *, marked, used):
        if marked or not used:
            super().claim(mark, marked=marked, used=used)


class ExplainsOnlyTheFirstDamage(SsdTier):
    def scan(self, **options):
        report = super().scan(**options)
        first, *others = report.damaged
        return evolve(report, damaged=(first, *(evolve(each, sentence="") for each in others)))


@pytest.mark.parametrize(
    ("kit", "words", "tier"),
    [
        (MemoryTierKit, "missing_block", RemembersFailedVerification),
        (MemoryTierKit, "another_manifest", RemembersFailedVerification),
        (MemoryTierKit, "what_is_not_there", RefusesUnknownRelease),
        (MemoryTierKit, "what_is_not_there", RefusesSecondRelease),
        (MemoryTierKit, "late_release", RefusesReusedCopyId),
        (MemoryTierKit, "released_copy_is_gone", ReleasesOnlySealedCopies),
        (MemoryTierKit, "other_copies_alone", ReleasesEverySealedCopy),
        (MemoryTierKit, "closed_tier", ServesLastCopyAfterClose),
        (MemoryTierKit, "closed_tier", FailsSecondClose),
        (SsdTierKit, "no_other_user", ExposesUnsealedFiles),
        (SsdTierKit, "before_marks", LeavesUsedFolderUnmarked),
        (SsdTierKit, "damage_by_name", ExplainsOnlyTheFirstDamage),
    ],
)
def test_suite_fails_a_faulty_tier(kit, words, tier):
    assert_fails(kit, words, make=tier)


def test_suite_fails_a_tier_that_keeps_its_first_fence():
    fences = count()

    class KeepsFirstFence(BlobTier):
        def fence(self, *args):
            if next(fences) == 0:
                super().fence(*args)

    assert_fails(BlobTierKit, "fence", make=KeepsFirstFence)


def test_tier_that_verifies_only_whole_copies_skips_the_test_of_parts():
    class VerifiesWholeCopies(MemoryTier):
        def load(self, instance, spec, blocks):
            super().load(instance, spec, range(len(spec.sizes)))
            return super().load(instance, spec, blocks)

    skip = run_test(MemoryTierKit, "verified_alone", make=VerifiesWholeCopies)
    assert isinstance(skip, SkipTest)


@pytest.mark.parametrize("frees_leftovers", [True, False])
def test_partial_copy_may_outlast_a_restart_only_until_its_release(frees_leftovers):
    class KeepsPartialCopies(MemoryTier):
        def close(self):
            for stored in list(self._instances.values()):
                if None not in stored.checksums:
                    self.lose(stored.instance.copy)

        def release(self, instance):
            if frees_leftovers:
                super().release(instance)

    tier = KeepsPartialCopies()
    failure = run_test(BlobTierKit, "not_readable_after_reopening", open_in=lambda *_: tier)
    assert (failure is None) == frees_leftovers


def test_only_a_blob_store_without_a_folder_skips_the_test_of_permissions():
    def open_in_public_folder(_, directory):
        directory.mkdir()
        directory.chmod(0o755)
        return BlobTier(DictBlobs())

    assert isinstance(run_test(BlobTierKit, "no_other_user"), SkipTest)
    assert_fails(BlobTierKit, "no_other_user", open_in=open_in_public_folder)
    assert_fails(BlobTierKit, "no_other_user", make=lambda _: MemoryTier())


@pytest.mark.parametrize(
    ("words", "is_skipped"), [("fence", False), ("when_reopened", False), ("other_nodes", True)]
)
def test_exclusive_blob_store_is_never_opened_twice(words, is_skipped):
    open_tiers = []

    class Exclusive(BlobTier):
        def __init__(self, store):
            assert not open_tiers
            super().__init__(store)
            open_tiers.append(self)

        def close(self):
            super().close()
            with suppress(ValueError):
                open_tiers.remove(self)

    outcome = run_test(BlobTierKit, words, make=Exclusive, exclusive=True)
    assert isinstance(outcome, SkipTest) if is_skipped else outcome is None


def test_samples_get_unused_slots_unless_they_are_given_or_the_tier_has_none():
    case = MemoryTierKit()
    case.setup_method()
    try:
        first = case.sample(1).instance.slots
        second = case.sample(2).instance.slots
        assert first
        assert set(first).isdisjoint(second)
        assert case.sample(3, slots=first).instance.slots == first
        case.slots = 0
        assert case.sample(4).instance.slots == ()
    finally:
        case.teardown_method()
