"""The checksum of a running engine's weights, and the identity that follows it."""

import pytest

from pinfold.engines.identity import Identity, Weights, comparison_budget
from pinfold.engines.identity.weight_tracker import Checksum, WeightTracker
from tests.support.waiting import wait_until

A = Checksum("a")
B = Checksum("b")
C = Checksum("c")
PARTIAL_A = Checksum("a", gap="a kernel hides some")
PARTIAL_B = Checksum("b", gap="a kernel hides some")


def make_identity(parts=None, **options):
    return Identity("model", parts or {}, lambda: Weights("model", "commit"), **options)


def make_name(revision):
    return make_identity(revision=revision).name


def is_private(name):
    _, revision = name
    return revision.startswith("private-")


SHARED = make_identity().name


@pytest.fixture
def identity():
    return make_identity()


class Engine:
    """An identity and its tracker, with the calls of a trainer."""

    def __init__(self, checksum=A, file="", may_name=True, **options):
        self._file = file
        self.identity = make_identity(revision_file=str(file), **options)
        self.tracker = WeightTracker(self.identity, checksum, may_name=may_name)

    def reset(self, checksum, revision=None):
        if revision is not None:
            wait_until(
                lambda: self._file.write_text(revision) and self.identity.has_new_revision(),
                "the file is new",
            )
        self.tracker.record_reset(checksum, read_revision=True)
        return self.identity.name

    def update(self, checksum, revision=None):
        self.tracker.record_update("reload_weights changes the weights")
        return self.reset(checksum, revision)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "revision"


def test_each_update_takes_a_new_private_name_and_warns_once(identity, caplog):
    tracker = WeightTracker(identity, A)
    names = {SHARED}
    for _ in range(3):
        tracker.record_update("update_weights")
        names.add(identity.name)
    assert (len(names), len(caplog.messages)) == (4, 1)


def test_name_applies_only_to_the_weights_that_it_was_given_for(identity):
    tracker = WeightTracker(identity, A)
    for checksum in (A, B, A, None, A):
        tracker.record_reset(checksum, read_revision=True)
        assert (identity.name == SHARED) == (checksum == A)


def test_unknown_checksums_are_not_equal(identity):
    WeightTracker(identity, None).compare_checksum(None)
    assert identity.name != SHARED


def test_kv_of_other_weights_keeps_the_identity_private_until_a_reset(identity):
    tracker = WeightTracker(identity, A)
    tracker.record_computation()
    tracker.record_update("reload_weights")
    tracker.compare_checksum(A)
    assert identity.name == SHARED
    tracker.record_update("reload_weights")
    tracker.record_computation()
    tracker.compare_checksum(A)
    assert identity.name != SHARED
    tracker.record_reset(A, read_revision=False)
    assert identity.name == SHARED


def test_equal_checksums_share_after_a_reset_whatever_the_start():
    name = Engine().update(B)
    assert Engine(C, dummy=True).update(B) == Engine(revision="v1").reset(B) == name
    assert name not in (SHARED, Engine().update(C), Engine(parts={"dtype": "fp8"}).update(B))


def test_update_to_the_initial_weights_restores_the_checkpoints_name():
    engine = Engine()
    engine.update(B)
    assert engine.update(A) == SHARED


@pytest.mark.parametrize(
    ("checksum", "extent"), [(A, "complete"), (PARTIAL_A, "partial, because a kernel hides some")]
)
def test_start_logs_how_much_the_checksum_covers(caplog, checksum, extent):
    caplog.set_level("INFO")
    Engine(checksum)
    assert caplog.messages[-1] == f"pinfold: checksum of the weights: a ({extent})"


def test_earlier_weights_need_a_reset_to_share_again():
    engine = Engine()
    engine.update(B)
    engine.tracker.compare_checksum(A)
    assert is_private(engine.identity.name), "the engine still has the KV of B"
    assert engine.reset(A) == SHARED


def test_unidentified_weights_get_their_checksum_as_a_name_only_by_an_update():
    engine = Engine(dummy=True)
    private = engine.identity.name
    assert engine.reset(A) == private
    assert engine.update(A) == Engine(B).update(A)


@pytest.mark.parametrize(
    ("options", "checksum", "reason"),
    [
        ({}, PARTIAL_B, "a kernel hides some; name their version: set the option revision_file"),
        ({"may_name": False}, B, "use PinfoldConnector"),
    ],
)
def test_checksum_that_cannot_name_the_weights_says_why(caplog, options, checksum, reason):
    assert is_private(Engine(**options).update(checksum))
    assert reason in caplog.messages[-1]


def test_partial_checksum_shows_no_equality_after_a_call():
    engine = Engine(PARTIAL_A)
    assert engine.reset(PARTIAL_A) == SHARED
    engine.tracker.compare_checksum(PARTIAL_A)
    assert engine.identity.name == SHARED
    engine.tracker.record_call()
    engine.tracker.compare_checksum(PARTIAL_A)
    assert is_private(engine.identity.name)
    assert is_private(engine.reset(PARTIAL_A))


def test_revision_file_names_weights_with_a_partial_checksum(file):
    engine = Engine(PARTIAL_A, file)
    assert is_private(engine.reset(PARTIAL_B, "v1")), "load balancing is no update"
    assert engine.update(PARTIAL_B, "v1") == make_name("v1")
    assert engine.reset(PARTIAL_B) == make_name("v1")
    assert is_private(engine.reset(PARTIAL_A))
    assert engine.update(PARTIAL_B, "v1") == make_name("v1")
    assert is_private(engine.update(PARTIAL_B, "v2"))


def test_revision_file_is_read_only_at_a_reset_of_the_connector(file):
    engine = Engine(file=file)
    file.write_text("v2")
    engine.tracker.record_reset(B, read_revision=False)
    assert is_private(engine.identity.name)
    assert [engine.reset(each) for each in (B, B, A, B)] == [
        make_name("v2"),
        make_name("v2"),
        SHARED,
        make_name("v2"),
    ]
    assert is_private(engine.reset(C))


def test_restarted_engine_takes_the_files_name_only_with_other_weights(file, caplog):
    file.write_text("v1")
    engine = Engine(file=file)
    assert engine.identity.name == engine.reset(A, "v2") == engine.update(A, "v2") == SHARED
    assert "ignoring the name in revision_file" in caplog.messages[-1]
    assert is_private(engine.update(B)), "the file may describe other weights"
    assert engine.update(B, "v2") == make_name("v2")


def test_unidentified_weights_stay_private_under_a_new_name(file):
    assert is_private(Engine(file=file, dummy=True).update(A, "v1"))


def test_weights_that_are_asleep_keep_their_name_but_get_no_new_one(file):
    engine = Engine(file=file)
    engine.update(B, "v1")
    assert is_private(engine.reset(None, "v2"))
    engine.tracker.compare_checksum(B)
    assert engine.identity.name == make_name("v1")


def test_other_weights_under_any_earlier_name_are_private(file, caplog):
    engine = Engine(file=file)
    engine.update(B, "v1")
    engine.update(C, "v2")
    for revision in ("v2", "v1"):
        assert is_private(engine.update(Checksum("d"), revision))
        assert "give each version a new name" in caplog.messages[-1]
    assert engine.update(B, "v1") == make_name("v1")


@pytest.mark.parametrize(
    ("comparison_s", "interval_s", "comparisons"),
    [(3, 1, 1), (3, 28, 100), (3, 24, 4), (0.001, 0, 100), (0.3, 0, 4)],
)
def test_comparisons_take_at_most_a_tenth_of_the_time(
    monkeypatch, comparison_s, interval_s, comparisons
):
    now_s = 0
    monkeypatch.setattr(comparison_budget, "monotonic", lambda: now_s)
    budget = comparison_budget.ComparisonBudget()
    now_s += 3_600  # a quiet hour earns no long stall
    done = 0
    while done < 100 and budget.has_time_left():
        with budget.measure():
            now_s += comparison_s
        now_s += interval_s
        done += 1
    assert done == comparisons


def test_quiet_time_before_a_comparison_does_not_pay_for_it(monkeypatch):
    now_s = 0
    monkeypatch.setattr(comparison_budget, "monotonic", lambda: now_s)
    budget = comparison_budget.ComparisonBudget()
    now_s += 3_600
    with budget.measure():
        now_s += 3
    assert not budget.has_time_left()


def test_weights_that_a_kernel_has_taken_over_are_found():
    torch = pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.engines.identity.weight_checksum import find_hidden_weight

    class Linear(torch.nn.Module):
        weight_loader = None

    def find(kind=Linear, **attributes):
        layer = kind()
        for name, value in attributes.items():
            setattr(layer, name, value)
        return find_hidden_weight([torch.nn.ModuleDict({"layer": layer})])

    full = torch.nn.Parameter(torch.ones(2, 2))
    empty = torch.nn.Parameter(torch.empty(0))
    assert not find(weight=full, weight_g_idx=empty, quant_method=1)
    assert not find(weight=empty, cpu_linear=1)
    assert find(weight=full, w2_weight=empty, cpu_linear=1)
    assert not find(torch.nn.Module, quant_method=1, weight_loader=1)
    assert not find(bias=full)
    assert not find(weight=torch.ones(2), quant_method=1)
    assert find(weight=empty) == "layer"
    assert find(w13_weight=full, w2_weight_packed=empty)
    assert find(w13_weight=object(), w13_bias=full, quant_method=1)
    assert find(scale=torch.nn.Parameter(torch.ones(1, device="meta")))
    assert find_hidden_weight([torch.nn.Embedding(1, 1, device="meta")]) == "Embedding"


def test_checksum_sees_a_weight_that_only_a_cpu_kernel_has():
    torch = pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.engines.identity.weight_checksum import compute_weight_checksum

    matrix = torch.zeros(3, 2)
    layer = torch.nn.Module()
    layer.weight = torch.nn.Parameter(torch.empty(0))
    layer.input_size = 3
    layer.params_dtype = matrix.dtype
    layer.cpu_linear = lambda inputs, *_: inputs @ matrix
    before = compute_weight_checksum([layer])
    assert compute_weight_checksum([layer]) == before
    matrix[2, 1] = 1
    assert compute_weight_checksum([layer]) != before


def test_weights_from_inference_mode_have_a_fingerprint_that_follows_them():
    torch = pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.engines.identity.live_weights import LiveWeights

    with torch.inference_mode():
        model = torch.nn.Linear(2, 2)
        weights = LiveWeights(model)
        before = weights.fingerprint().digest
        model.weight += 1
    assert weights.fingerprint().digest != before


def test_checksum_sees_every_byte_of_every_weight(monkeypatch):
    torch = pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.engines.identity import tensor_checksums, weight_checksum

    monkeypatch.setattr(tensor_checksums, "SLICE_BYTES", 16)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4, dtype=torch.bfloat16))
    model.transposed = torch.nn.Parameter(torch.zeros(30)[5:29].view(4, 6).t())
    model.register_buffer("scale", torch.ones(()))
    model.register_buffer("workspace", torch.zeros(3), persistent=False)
    model.fused = type("Fused", (torch.nn.Module,), {"weight_loader": 1, "quant_method": 1})()
    model.fused.weight = torch.zeros(2)
    model.fused.scratch = torch.zeros(2)
    model.cached_weight = torch.zeros(2)
    seen = [weight_checksum.compute_weight_checksum([model])]
    for other in (model.workspace, model.fused.scratch, model.cached_weight):
        other.add_(1)
    assert [weight_checksum.compute_weight_checksum([model])] == seen
    for weight in (*model.parameters(), model.scale, model.fused.weight):
        for position in torch.ones_like(weight).nonzero().tolist():
            weight.data[tuple(position)] += 1
            seen.append(weight_checksum.compute_weight_checksum([model]))
    assert len(set(seen)) == 1 + 24 + 12 + 4 + 1 + 2


@pytest.mark.parametrize("checksum", [A, B, None], ids=["equal", "other", "unknown"])
def test_postponed_comparison_accepts_the_kv_only_of_equal_weights(identity, checksum):
    tracker = WeightTracker(identity, A)
    tracker.record_update("reload_weights")
    tracker.record_computation()
    tracker.compare_postponed(checksum)
    assert (identity.name == SHARED) == (checksum == A)
    tracker.compare_checksum(A)
    assert (identity.name == SHARED) == (checksum == A)
