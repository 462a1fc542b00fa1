"""The checksum of a running engine's weights, and the identity that follows it."""

import pytest

from pinfold.engines.identity import Identity, Weights
from pinfold.engines.identity.weight_tracker import WeightTracker
from tests.support.waiting import wait_until


def make_identity(**options):
    return Identity("model", {}, lambda: Weights("model", "commit"), **options)


SHARED = make_identity().name


@pytest.fixture
def identity():
    return make_identity()


def test_each_update_takes_a_new_private_name_and_warns_once(identity, caplog):
    tracker = WeightTracker(identity, "a")
    names = {SHARED}
    for _ in range(3):
        tracker.record_update("update_weights")
        names.add(identity.name)
    assert (len(names), len(caplog.messages)) == (4, 1)


def test_name_applies_only_to_the_weights_that_it_was_given_for(identity):
    tracker = WeightTracker(identity, "a")
    for checksum in ("a", "b", "a", None, "a"):
        tracker.record_reset(checksum, read_revision=True)
        assert (identity.name == SHARED) == (checksum == "a")


def test_unknown_checksums_are_not_equal(identity):
    WeightTracker(identity, None).compare_checksum(None)
    assert identity.name != SHARED


def test_kv_of_other_weights_keeps_the_identity_private_until_a_reset(identity):
    tracker = WeightTracker(identity, "a")
    tracker.record_computation()
    tracker.record_update("reload_weights")
    tracker.compare_checksum("a")
    assert identity.name == SHARED
    tracker.record_update("reload_weights")
    tracker.record_computation()
    tracker.compare_checksum("a")
    assert identity.name != SHARED
    tracker.record_reset("a", read_revision=False)
    assert identity.name == SHARED


def test_revision_file_is_read_only_at_a_reset_of_the_connector(tmp_path):
    file = tmp_path / "revision"
    identity = make_identity(revision_file=str(file))
    tracker = WeightTracker(identity, "a")
    file.write_text("v2")  # for another engine, which is updated first
    tracker.record_reset("a", read_revision=False)
    assert identity.name == SHARED
    for checksum in ("b", "b", "c", "a", "b"):
        tracker.record_reset(checksum, read_revision=True)
        assert (identity.name == make_identity(revision="v2").name) == (checksum == "b")
        assert identity.name != SHARED


@pytest.mark.parametrize(("name", "is_shared"), [("v1", True), ("v2", False)])
def test_weights_that_are_asleep_keep_their_name_but_get_no_new_one(tmp_path, name, is_shared):
    file = tmp_path / "revision"
    file.write_text("v1")
    identity = make_identity(revision_file=str(file))
    tracker = WeightTracker(identity, "a")
    wait_until(lambda: file.write_text(name) and identity.has_new_revision(), "it is new")
    tracker.record_reset(None, read_revision=True)
    tracker.compare_checksum("a")
    assert (identity.name == make_identity(revision=name).name) == is_shared


@pytest.mark.parametrize(
    ("name", "checksum", "warning"),
    [
        ("v1", "a", ""),
        ("v2", "b", ""),
        ("v2", "a", "the same weights a new name"),
        ("v1", "b", "other weights the same name"),
    ],
)
def test_name_that_contradicts_the_checksum_warns(tmp_path, caplog, name, checksum, warning):
    file = tmp_path / "revision"
    file.write_text("v1")
    identity = make_identity(revision_file=str(file))
    tracker = WeightTracker(identity, "a")
    written_ns = file.stat().st_ctime_ns
    wait_until(lambda: file.write_text(name) and file.stat().st_ctime_ns != written_ns, "it is new")
    tracker.record_reset(checksum, read_revision=True)
    assert identity.name == make_identity(revision=name).name
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


def test_checksum_sees_every_byte_of_every_weight(monkeypatch):
    torch = pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.engines.identity import weight_checksum

    monkeypatch.setattr(weight_checksum, "SLICE_BYTES", 16)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4, dtype=torch.bfloat16))
    model.transposed = torch.nn.Parameter(torch.zeros(30)[5:29].view(4, 6).t())
    model.register_buffer("scale", torch.ones(()))
    model.register_buffer("workspace", torch.zeros(3), persistent=False)
    seen = [weight_checksum.compute_weight_checksum([model])]
    model.workspace += 1
    assert [weight_checksum.compute_weight_checksum([model])] == seen
    for weight in (*model.parameters(), model.scale):
        for position in torch.ones_like(weight).nonzero().tolist():
            weight.data[tuple(position)] += 1
            seen.append(weight_checksum.compute_weight_checksum([model]))
    assert len(set(seen)) == 1 + 24 + 12 + 4 + 1
