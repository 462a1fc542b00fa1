"""The identity follows the weights through each of SGLang's ways to change them."""

import json
from contextlib import contextmanager, suppress

import pytest

from tests.engines.helpers import SLOW, make_lora, read_command_from_docs, require_engine
from tests.engines.safety.drivers import ALL, PROMPTS, SGLang, are_equal, count_shared_tokens
from tests.engines.test_sglang_engine import LONG_PREFETCH

pytestmark = require_engine("sglang")


@pytest.fixture
def engines(get_engines):
    return get_engines(SGLang)


@contextmanager
def update_session(engine):
    assert engine.call("begin_weight_update")
    yield
    assert engine.call("end_weight_update")


def update_from_disk(engine, model, **options):
    fields = options | {"model_path": str(model)}
    assert engine.post("update_weights_from_disk", "UpdateWeightFromDiskReqInput", **fields)


def update_from_tensors(engine, model):
    with update_session(engine):
        assert engine.send_tensors(model)


def update_from_trainer(engine, model):
    with update_session(engine):
        assert engine.broadcast_tensors(model)


def open_empty_session(engine, _):
    with update_session(engine):
        pass


def write_directly(engine, factor=4, rank=0):
    assert engine.call("get_weights_by_name", f"{rank}*{factor}")


def write_in_a_session(engine, _):
    with update_session(engine):
        write_directly(engine)


def write_and_announce(engine, _):
    write_directly(engine)
    announce_version(engine, _)


def write_and_flush(engine, _):
    write_directly(engine)
    assert engine.post("flush_cache")


def write_in_a_pause(engine, _):
    assert engine.post("pause_generation", "PauseGenerationReqInput", mode="in_place")
    write_directly(engine)
    assert engine.post("continue_generation", "ContinueGenerationReqInput")


def announce_version(engine, _):
    assert engine.post("update_weight_version", "UpdateWeightVersionReqInput", new_version="2")


def fail_to_update_from_ipc(engine, _):
    """A checkpoint engine needs a GPU."""
    assert not engine.call("update_weights_from_ipc", {})


def release_and_resume_memory(engine, _):
    """Without a GPU, the weights keep their bytes."""
    assert engine.post("flush_cache", timeout_s=120)  # SGLang exits unless its stores have ended
    assert engine.call("release_memory_occupation")
    assert engine.call("resume_memory_occupation")


def randomize_weights(engine, _):
    assert engine.post("check_weights", "CheckWeightsReqInput", action="reset_tensors")


@pytest.mark.parametrize(
    "update",
    [
        update_from_disk,
        update_from_tensors,
        update_from_trainer,
        write_in_a_session,
        write_and_announce,
        write_and_flush,
        write_in_a_pause,
        randomize_weights,
    ],
)
def test_update_makes_the_identity_private(engines, trained, update):
    one, other = engines
    prompt = next(PROMPTS)
    other.ask(prompt)
    update(one.engine, trained)
    assert one.ask(prompt)["cached"] == 0
    assert one.ask(prompt)["cached"] == ALL, "the server still uses pinfold by itself"
    prompt = next(PROMPTS)
    one.ask(prompt)
    assert other.check(prompt) == 0


@pytest.mark.parametrize(
    "call",
    [open_empty_session, announce_version, fail_to_update_from_ipc, release_and_resume_memory],
)
def test_update_that_changes_nothing_keeps_sharing(engines, trained, call):
    one, other = engines
    one.engine.ask(input_ids=next(PROMPTS))  # leaves KV that an update would make stale
    call(one.engine, trained)
    assert count_shared_tokens(one, other) == (ALL, ALL)


def test_server_is_private_while_a_session_is_open(engines):
    """A trainer can write at any moment of it."""
    one, other = engines
    with update_session(one.engine):
        one.flush()
        assert count_shared_tokens(one, other) == (0, 0)


def test_equal_updates_share_without_a_revision_file(endpoint, initial, trained, tmp_path):
    lora = make_lora(tmp_path / "lora", 1)
    with SGLang.start_pair(initial, endpoint, tmp_path, lora, has_file=False) as (one, other):
        one.update_weights(trained)
        assert count_shared_tokens(one, other) == (0, 0)
        update_from_tensors(other.engine, trained)
        assert count_shared_tokens(one, other) == (ALL, ALL)
        assert one.engine.post("clear_hicache_storage")
        assert count_shared_tokens(one, other) == (ALL, ALL)
        write_and_flush(one.engine, None)
        assert count_shared_tokens(one, other) == (0, 0)
        write_and_flush(other.engine, None)
        assert count_shared_tokens(one, other) == (ALL, ALL)
        with suppress(AssertionError):  # SGLang 1.0 refuses it, after the hooks have seen it
            one.engine.call("collective_rpc", "flush_cache")
        assert count_shared_tokens(one, other) == (0, 0), "an unknown call may have added a hook"


def test_second_update_ends_the_private_identity(engines, trained):
    one, _ = engines
    prompt = next(PROMPTS)
    for update in (update_from_disk, write_and_flush):
        update(one.engine, trained)
        assert one.check(prompt) == 0


def test_server_takes_a_name_only_after_its_own_update(engines, initial, trained):
    one, other = engines
    one.update_weights(trained)
    one.name_weights("step-1")
    other.name_weights("step-1")
    assert count_shared_tokens(one, other) == (0, 0)
    fail_to_update_from_ipc(other.engine, trained)
    other.name_weights("step-1")
    assert count_shared_tokens(one, other) == (0, 0)
    other.update_weights(trained)
    other.name_weights("step-1")
    assert count_shared_tokens(one, other) == (ALL, ALL)
    other.update_weights(initial)
    other.name_weights("step-1")
    assert count_shared_tokens(one, other) == (0, 0)


def test_calls_that_keep_the_weights_keep_sharing(engines):
    one, other = engines
    assert one.engine.post("check_weights", "CheckWeightsReqInput", action="snapshot")
    assert one.engine.call("get_weights_by_name", "model.norm.weight")
    assert one.engine.call("release_memory_occupation", ["kv_cache"])
    assert one.engine.call("resume_memory_occupation", ["kv_cache"])
    assert count_shared_tokens(one, other) == (ALL, ALL)
    assert "cannot see" not in one.startup_log


def test_kv_that_outlives_an_update_is_not_stored(engines, trained):
    """Without a flush, SGLang continues a prefix of the old weights with the new ones."""
    one, other = engines
    prefix = next(PROMPTS)
    prompt = prefix + next(PROMPTS)
    one.engine.ask(input_ids=prefix)
    for each in engines:
        update_from_disk(each.engine, trained, flush_cache=False)
        each.name_weights("trained")
    other.ask(prefix)
    assert not are_equal(one.ask(prompt), other.compute(prompt))
    assert other.check(prompt) == ALL
    assert one.check(prompt) == 2 * ALL
    assert "still has KV of its earlier weights" in one.engine.read_log()


def replace_backend(server, **options):
    config = json.loads(read_command_from_docs("sglang", "")[-1]) | LONG_PREFETCH | server.options
    del config["revision_file"]
    assert server.engine.post("detach_hicache_storage")
    assert server.engine.post(
        "attach_hicache_storage",
        hicache_storage_backend="dynamic",
        hicache_storage_backend_extra_config_json=json.dumps(config | options),
    )


@SLOW
def test_backend_attached_at_run_time_follows_updates(endpoint, initial, trained, tmp_path):
    lora = make_lora(tmp_path / "lora", 1)
    another_backend = "--hicache-storage-backend=file"
    with SGLang.start_pair(initial, endpoint, tmp_path, lora, another_backend) as (one, other):
        for server in (one, other):
            replace_backend(server)
            assert "first attached at run time" in server.engine.read_log()
        assert count_shared_tokens(one, other) == (0, 0)
        for server in (one, other):
            replace_backend(server, revision="initial")
        assert count_shared_tokens(one, other) == (ALL, ALL)
        update_from_tensors(one.engine, trained)
        assert count_shared_tokens(one, other) == (0, 0)
        replace_backend(one, revision="initial")
        assert count_shared_tokens(one, other) == (0, 0)


@SLOW
def test_update_reaches_every_rank(endpoint, initial, trained, tmp_path, monkeypatch):
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|1")  # or each rank needs a NUMA node
    lora = make_lora(tmp_path / "lora", 1)
    with SGLang.start_pair(initial, endpoint, tmp_path, lora, "--tp-size=2") as (one, other):
        assert count_shared_tokens(one, other) == (ALL, ALL)
        prompt = next(PROMPTS)
        one.update_weights(trained)
        one.ask(prompt)
        # The second run would load the pages of a rank that had kept the name.
        assert [other.check(prompt), other.check(prompt)] == [0, ALL]
        one.update_weights(initial)
        assert count_shared_tokens(one, other) == (ALL, ALL)
        write_directly(one.engine, rank=1)
        one.flush()
        prompt = next(PROMPTS)
        one.ask(prompt)
        assert [other.check(prompt), other.check(prompt)] == [0, ALL]


@SLOW
def test_image_embeddings_do_not_outlive_an_update(endpoint, tmp_path):
    initial = SGLang.make_image_model(tmp_path / "initial")
    trained = SGLang.make_image_model(tmp_path / "trained", 8)
    prompt = next(PROMPTS)
    with SGLang.start_pair(initial, endpoint, tmp_path, None) as (one, other):
        assert "cannot see" not in one.startup_log
        one.ask(prompt, image="red")
        for server in (one, other):
            server.update_weights(trained)
            server.name_weights("trained")
        one.ask(prompt, image="red")
        assert other.check(prompt, image="red") >= ALL


@SLOW
def test_clients_hash_names_only_its_own_image(endpoint, tmp_path):
    model = SGLang.make_image_model(tmp_path / "model")
    prompt = next(PROMPTS)
    with SGLang.start_pair(model, endpoint, tmp_path, None) as (one, other):
        blue = other.compute(prompt, image="blue")
        assert not are_equal(one.ask(prompt, image="red", mm_hashes=["ab"]), blue)
        answer = other.ask(prompt, image="blue", mm_hashes=["ab"])
        assert answer["cached"] == 0
        assert are_equal(answer, blue)
        assert other.check(prompt, image="red", mm_hashes=["ab"]) >= ALL
