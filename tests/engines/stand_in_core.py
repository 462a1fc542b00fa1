"""The real hooks on stand-ins for vLLM's engine core, for orders of calls that need no model.

`test_vllm_weights.py` and `test_vllm_lora.py` run the same hooks in whole engines.
"""

from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import torch
from vllm.config import LoRAConfig, OffloadConfig
from vllm.lora.worker_manager import WorkerLoRAManager

from pinfold.engines.identity import Identity, Weights
from pinfold.engines.vllm import hooks, inspection, lora, lora_reads

ADAPTER_SLOTS = 2
ADAPTER_FILE = "adapter_model.safetensors"


def read_adapter(worker, request):
    """Stands for vLLM's reader. The adapter's first tensor maps its file."""
    worker.read_paths.append(request.lora_path)
    file = Path(request.lora_path, ADAPTER_FILE)
    layer = SimpleNamespace(lora_a=None, lora_b=None)
    layer.lora_a = torch.from_file(str(file), shared=True, size=1, dtype=torch.uint8)
    worker.after_read()
    return SimpleNamespace(loras={"layer": layer})


class Worker:
    """Its model has one weight. Like vLLM, it evicts the least recently used adapter."""

    def __init__(self):
        self.model = torch.nn.Linear(1, 1, bias=False)
        self.model.register_buffer("cos_sin_cache", torch.tensor([0.1, 0.2]), persistent=False)
        self.write(0)
        self.adapters = {}
        self.read_paths = []
        self.after_read = lambda: None
        self.device = "cpu"
        self.model_config = SimpleNamespace(dtype=torch.bfloat16)
        manager = SimpleNamespace(
            list_adapters=lambda: self.adapters, modules={}, lora_index_to_id=[]
        )
        self.model_runner = SimpleNamespace(lora_manager=SimpleNamespace(_adapter_manager=manager))

    def __getattr__(self, _name):
        return lambda *_: None

    def write(self, weight):
        """A method that vLLM does not have, as that of a worker extension."""
        self.model.weight.data.fill_(weight)

    reload_weights = write

    def get_model(self):
        return self.model

    def add_lora(self, request):
        number = request.lora_int_id
        if number not in self.adapters or request.load_inplace:
            self.adapters[number] = WorkerLoRAManager._load_adapter(self, request)
        self.adapters[number] = self.adapters.pop(number)
        if len(self.adapters) > ADAPTER_SLOTS:
            del self.adapters[next(iter(self.adapters))]


class Executor:
    def __init__(self, workers):
        self.workers = workers
        self.sleeping_tags = set()
        self.reset_encoder_cache = Mock()
        self.calls = []

    def collective_rpc(self, method, args=()):
        self.calls.append(method)
        if callable(method):
            return [method(worker, *args) for worker in self.workers]
        return [getattr(worker, method)(*args) for worker in self.workers]


class Scheduler:
    """Each step runs all requests to their end."""

    def __init__(self, connector):
        self._connector = connector
        self.requests = {}
        self.resets = 0
        self.can_reset = True
        self.reset_encoder_cache = Mock()

    def get_num_unfinished_requests(self):
        return len(self.requests)

    def add_request(self, request):
        self.requests[request.request_id] = request
        self._connector.on_new_request(request)

    def schedule(self):
        new = [SimpleNamespace(lora_request=each.lora_request) for each in self.requests.values()]
        step = SimpleNamespace(
            num_scheduled_tokens=dict.fromkeys(reversed(self.requests), 1),
            total_num_scheduled_tokens=len(new),
            scheduled_new_reqs=new,
        )
        self._connector.build_connector_meta(step)
        self.requests.clear()
        return step

    def reset_prefix_cache(self, reset_connector=False):
        self.resets += 1
        return self.can_reset


class Core:
    """`log` has the calls of the adapter's logger."""

    def __init__(self, monkeypatch, *, has_lora=False, has_faults=False, is_moe=False, **parallel):
        self.log = Mock()
        for module in (hooks, inspection, lora, lora_reads):
            monkeypatch.setattr(module, "log", self.log)
        monkeypatch.setattr(hooks, "fences", Mock())
        monkeypatch.setattr(hooks, "miscomputes_mixed_lora_batches", lambda _: has_faults)
        monkeypatch.setattr(WorkerLoRAManager, "_load_adapter", read_adapter)
        self.vllm_config = SimpleNamespace(
            lora_config=LoRAConfig() if has_lora else None,
            model_config=SimpleNamespace(is_moe=is_moe),
            offload_config=OffloadConfig(),
            parallel_config=SimpleNamespace(
                **{"data_parallel_size": 1, "enable_eplb": False} | parallel
            ),
        )
        self.workers = [Worker(), Worker()]
        self.model_executor = Executor(self.workers)
        self.connector = Mock()
        self.scheduler = Scheduler(self.connector)
        self.identity = Identity("m", {}, lambda: Weights("m", "initial"), log=self.log)
        self._numbers = count()
        catalog = Mock(identity=self.identity, is_bypassed=False)
        starting = {"EngineCore": self, "SchedulerInterface": self.scheduler}
        monkeypatch.setattr(hooks, "_find_starting", lambda _, name: starting[name])
        self.catalog = catalog
        self._hooks = hooks.EngineHooks(catalog, self.connector.forget_transfers)
        self.connector.reset_cache = self._hooks.make_comparison_due
        self.connector.build_connector_meta = self._hooks.load_adapters

    def is_scheduler_paused(self):
        return False

    def resume_scheduler(self):
        pass

    def call(self, method, *args):
        self.model_executor.collective_rpc(method, args=args)

    def add(self, lora_request=None):
        """Add a request, and return the function that identifies its adapter."""
        number = next(self._numbers)
        request = SimpleNamespace(request_id=number, lora_request=lora_request, arrival_time=number)
        self.scheduler.add_request(request)
        return self._hooks.bind_adapter(request)

    def list_warnings(self):
        return [text % tuple(args) for (text, *args), _ in self.log.warning.call_args_list]
