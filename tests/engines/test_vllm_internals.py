"""A vLLM that has changed what pinfold relies on is refused at start, by name.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

import ast
import re
import subprocess
import sys
from dataclasses import fields
from functools import partial
from pathlib import Path

import pytest

from tests.engines.forked import start_engine
from tests.engines.helpers import SLOW, make_engine_config, require_engine
from tests.engines.patches import (
    add_abstract_method,
    forbid_loading_weights,
    rename,
    replace_model_runner,
)

pytestmark = require_engine("vllm")
OFFLOADING = "vllm.distributed.kv_transfer.kv_connector.v1.offloading"


@pytest.mark.parametrize(
    "path",
    [
        "vllm.v1.worker.gpu_worker:Worker.reload_weights",
        *[
            pytest.param(path, marks=SLOW)
            for path in (
                "vllm.v1.worker.gpu_worker:Worker.update_weights",
                f"{OFFLOADING}_connector:OffloadingConnector._max_loadable_tokens",
                f"{OFFLOADING}.scheduler:OffloadingConnectorScheduler()._req_status",
                "vllm.v1.executor.abstract:Executor().sleeping_tags",
            )
        ],
    ],
)
def test_renamed_internal_is_refused(model, unreachable_endpoint, path):
    name = path.rpartition(".")[2]
    refusal = pytest.raises(AssertionError, match=rf"pinfold: vLLM \d.* has no \S*{name}")
    with refusal, start_engine(model, unreachable_endpoint, patches=[partial(rename, path)]):
        pass


@pytest.mark.parametrize(
    "change",
    [
        partial(rename, "vllm.v1.kv_offload.base:OffloadingManager.reset_cache"),
        partial(rename, "vllm.v1.engine.core:EngineCore.resume_scheduler"),
        add_abstract_method,
    ],
    ids=["manager", "engine", "abstract method"],
)
def test_changed_interface_is_refused_before_the_weights_load(model, unreachable_endpoint, change):
    refusal = pytest.raises(AssertionError, match=r"not supported: .* version: 0.32.0, 0.35.0, ")
    patches = [change, forbid_loading_weights]
    with refusal, start_engine(model, unreachable_endpoint, patches=patches):
        pass


def test_every_worker_method_about_weights_is_classified():
    """A method that a new release adds must be watched, or listed here after reading it."""
    from vllm.v1.worker.gpu_worker import Worker

    from pinfold.engines.vllm.worker_calls import UPDATE_CALLS

    write_nothing = {
        "compute_weight_checksums",
        "has_incomplete_weight_update",
        "init_weight_transfer_engine",
        "shutdown_weight_transfer_engine",
        "supports_draft_weight_updates",
    }
    methods = {name for name in dir(Worker) if re.match(r"(?!_).*(weight|load|param)", name)}
    assert methods - write_nothing == set(UPDATE_CALLS)


def list_called_worker_methods(file):
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Call) and "collective_rpc" in ast.unparse(node.func):
            named = [each.value for each in node.keywords if each.arg == "method"]
            for method in [*node.args[:1], *named]:
                if isinstance(method, ast.Constant):
                    yield method.value


def test_every_call_to_the_workers_is_classified():
    """An unlisted call costs a checksum. Only `apply_model` runs a program's code."""
    import vllm

    from pinfold.engines.vllm import worker_calls as calls

    sources = Path(vllm.__file__).parent.rglob("*.py")
    callers = [each for each in sources if b"collective_rpc" in each.read_bytes()]
    names = {name for file in callers for name in list_called_worker_methods(file)}
    known = calls.STEP_CALLS + calls.UPDATE_CALLS + calls.RELEASE_CALLS + calls.READ_ONLY_CALLS
    assert names.difference(known) == {"apply_model"}


def test_identity_covers_every_data_type_of_the_kv_cache(model, monkeypatch):
    from pinfold.engines.vllm.model import build_engine_identity

    config = make_engine_config(model)
    identify = partial(build_engine_identity, config, {}, model="", revision="", revision_file="")
    for field in fields(config.cache_config):
        if field.name.endswith("dtype"):
            before = identify().name
            monkeypatch.setattr(config.cache_config, field.name, "float16")
            assert identify().name != before, field.name


def test_unknown_model_runner_is_refused(model, unreachable_endpoint):
    refusal = pytest.raises(AssertionError, match=r"pinfold: vLLM \d.* model runner NewRunner")
    with refusal, start_engine(model, unreachable_endpoint, patches=[replace_model_runner]):
        pass


def test_renamed_identity_field_is_refused(model, monkeypatch):
    from pinfold.engines.vllm.model import build_engine_identity

    config = make_engine_config(model)
    monkeypatch.delattr(config.cache_config, "cache_dtype")
    monkeypatch.delattr(type(config.cache_config), "cache_dtype")
    with pytest.raises(RuntimeError, match=r"^pinfold: vLLM \d.* CacheConfig has no cache_dtype"):
        build_engine_identity(config, {}, model="", revision="", revision_file="")


@pytest.mark.parametrize("backend", ["native", "lmcache"])
def test_kv_offloading_size_is_named_as_the_conflict(model, backend):
    with pytest.raises(ValueError, match="pinfold: --kv-offloading-size replaces PinfoldConnector"):
        make_engine_config(model, kv_offloading_size=1, kv_offloading_backend=backend)


def test_external_launcher_with_several_workers_is_refused(model):
    from pinfold.engines.vllm import PinfoldConnector

    config = make_engine_config(model)
    vars(config.parallel_config).update(
        distributed_executor_backend="external_launcher", world_size=2
    )
    with pytest.raises(
        ValueError, match=r"^pinfold: .* external_launcher runs a scheduler in each"
    ):
        PinfoldConnector(config, None, None)


def test_vllm_without_a_module_is_named_with_its_version(tmp_path):
    (tmp_path / "vllm").mkdir()
    (tmp_path / "vllm" / "__init__.py").touch()
    (tmp_path / "vllm-0.9.0.dist-info").mkdir()
    (tmp_path / "vllm-0.9.0.dist-info" / "METADATA").write_text("Name: vllm\nVersion: 0.9.0\n")
    command = [sys.executable, "-c", "import pinfold.engines.vllm"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "pinfold: cannot use vLLM 0.9.0: " in result.stderr.splitlines()[-1]
