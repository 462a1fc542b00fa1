"""Import paths of earlier releases. Each resolves to the module that now has its contents."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, Final, cast

DEPRECATED: Final = {
    "pinfold.client_async": "pinfold.client.aio",
    "pinfold.client_loop": "pinfold.client.loop",
    "pinfold.cluster": "pinfold.processes.cluster",
    "pinfold.config": "pinfold.settings.sources",
    "pinfold.units": "pinfold.settings.units",
    "pinfold.exit_codes": "pinfold.cli.exit_codes",
    "pinfold.logs": "pinfold.loops.logs",
    "pinfold.trace": "pinfold.workloads.traces.reader",
    "pinfold.directory_process": "pinfold.processes.directory",
    "pinfold.node_process": "pinfold.processes.node",
    "pinfold.core.state": "pinfold.core.directory.state",
    "pinfold.core.node_state": "pinfold.core.node.state",
    "pinfold.core.client_state": "pinfold.core.client.state",
    "pinfold.core.calls": "pinfold.core.client.calls",
    "pinfold.core.eviction": "pinfold.core.directory.policy.policies",
    "pinfold.core.placement": "pinfold.core.directory.policy.policies",
}
"""Paths of release 0.1, which raise a DeprecationWarning."""

MOVED: Final = {
    "pinfold": {
        "chaos": "verify",
        "first_release": "cli.first_release",
        "gil": "system.gil",
        "job": "workloads",
        "lifecycle": "verify.lifecycle",
        "loans": "system.loans",
        "local": "embed.local",
        "platforms": "system.platforms",
        "watching": "system.watching",
    },
    "pinfold.backends": {
        "blockfile": "tiers.blockfile",
        "bytework": "tiers.executor",
        "ceiling": "metadata.ceiling",
        "dram": "tiers.dram",
        "fence": "tiers.fence",
        "files": "tiers.files",
        "filetier": "tiers.filetier",
        "hbm": "tiers.hbm",
        "lmdb": "metadata.lmdb",
        "lmdb_database": "metadata.lmdb_database",
        "lmdb_journal": "metadata.lmdb_journal",
        "lmdb_pages": "metadata.lmdb_pages",
        "lmdb_place": "metadata.lmdb_folder",
        "memory": "metadata.memory",
        "memory_tier": "tiers.memory_tier",
        "records": "metadata.records",
        "remote": "tiers.remote",
        "runfiles": "tiers.runfiles",
        "shapes": "metadata.validation",
        "slab": "tiers.slab",
        "ssd": "tiers.ssd",
        "tierset": "tiers.tierset",
        "volatile": "tiers.volatile",
    },
    "pinfold.backends.metadata": {"lmdb_place": "lmdb_folder", "shapes": "validation"},
    "pinfold.backends.tiers": {"bytework": "executor"},
    "pinfold.cli": {
        "checks": "verify",
        "doctor_cluster": "doctor.cluster",
        "doctor_data_path": "doctor.data_path",
        "doctor_findings": "doctor.findings",
        "host_roles": "doctor.roles",
        "job": "workloads",
        "look": "status",
        "screen": "top",
        "shared": "common",
    },
    "pinfold.client": {
        "exiting": "pinfold.embed.exiting",
        "filling": "futures",
        "nearby": "shared_memory",
        "streams": "cuda_binding",
    },
    "pinfold.core": {"agreement": "audit", "chance": "prng"},
    "pinfold.core.client": {
        "ask": "simple_calls",
        "numbers": "sequencing",
        "replaced": "cluster_change",
        "spreading": "replica_choice",
        "steps": "call_lifecycle",
        "wire": "rpc",
    },
    "pinfold.core.directory": {
        "admission": "handlers.admission",
        "adopting": "recovery.adoption",
        "balancing": "policy.balancing",
        "capacity": "records.capacity",
        "creating": "handlers.creation",
        "draining": "policy.draining",
        "eviction": "policy.eviction",
        "explaining": "handlers.dry_run",
        "heads": "policy.shared_prefixes",
        "health": "records.health",
        "heat": "policy.read_rates",
        "holds": "records.holds",
        "housekeeping": "timers",
        "indexes": "records.indexes",
        "leases": "records.leases",
        "ledger": "records.ledger",
        "membership": "handlers.membership",
        "moving": "records.migration",
        "pinning": "handlers.pinning",
        "placement": "policy.placement",
        "policies": "policy.policies",
        "prefetch": "policy.prefetch",
        "purging": "handlers.purging",
        "queries": "handlers.queries",
        "quotas": "records.quotas",
        "ranking": "policy.ranking",
        "reconcile": "recovery.reconcile",
        "redundancy": "policy.redundancy",
        "restoring": "recovery.restoration",
        "reuse": "policy.reuse_model",
        "rollback": "recovery.rollback",
        "rows": "records.transitions",
        "scans": "recovery.scans",
        "sessions": "handlers.sessions",
        "table": "records.table",
        "tenants": "policy.tenants",
        "texts": "handlers.validation",
        "turn": "context",
        "usage": "policy.usage",
    },
    "pinfold.core.node": {
        "jobs": "copy_jobs",
        "links": "registration",
        "tiers": "tiering",
        "turn": "context",
    },
    "pinfold.engines": {
        "batches": "transfer.batches",
        "classification": "identity.classification",
        "framing": "transfer.framing",
        "gil_limit": "transfer.process",
        "jobs": "transfer.jobs",
        "live_weights": "identity.live_weights",
        "loads": "transfer.loads",
        "paged": "transfer.paged",
        "sglang_hooks": "sglang.hooks",
        "sglang_identity": "sglang.identity",
        "sglang_pools": "sglang.pools",
        "sglang_settings": "sglang.settings",
        "stores": "transfer.stores",
        "transfer_main": "transfer.main",
        "transfer_process": "transfer.process",
        "transfers": "transfer.transfers",
        "transformers_models": "transformers.models",
        "weight_checksum": "identity.weight_checksum",
        "weight_tracker": "identity.weight_tracker",
    },
    "pinfold.loops": {
        "answer": "client.future",
        "callers": "streams.callers",
        "client_streams": "client.streams",
        "figures": "stats",
        "flow_control": "node.flow_control",
        "future": "client.future",
        "health": "node.health",
        "hit_curve": "directory.hit_curve",
        "intake": "node.flow_control",
        "isolation": "node.isolation",
        "node_streams": "node.streams",
        "reachability": "client.reachability",
        "relay_queue": "node.relay_queue",
        "speaker": "sender",
        "stream_jobs": "streams.jobs",
        "stream_slots": "node.stream_slots",
        "stream_threads": "node.stream_threads",
        "windows": "client.windows",
    },
    "pinfold.loops.streams": {
        "client": "pinfold.loops.client.streams",
        "fetches": "pinfold.loops.node.fetches",
        "node": "pinfold.loops.node.streams",
        "slots": "pinfold.loops.node.stream_slots",
        "threads": "pinfold.loops.node.stream_threads",
    },
    "pinfold.metrics": {"page": "endpoint", "sight": "summary", "steps": "latency"},
    "pinfold.testing": {"bad_stores": "faulty_stores", "bad_tiers": "faulty_tiers"},
    "pinfold.transport": {
        "landing": "buffers",
        "near": "direct",
        "regions": "released.regions",
        "runs": "released.runs",
        "virtual": "virtual_time",
    },
    "pinfold.verify": {
        "explorer": "checker",
        "faults": "mutants",
        "lessons": "course.lessons",
        "look": "checker.state_view",
        "shelf": "course.toy_machine",
    },
    "pinfold.verify.checker": {
        "actor": "scripted_client",
        "caller": "real_client",
        "campaign": "full_run",
        "cast": "participants",
        "directory_site": "directory_model",
        "hearing": "responses",
        "memory": "storage_model",
        "node_site": "node_model",
        "parties": "step_cache",
        "possible": "successors",
        "rest": "quiescence",
        "story": "counterexample",
        "words": "formatting",
    },
    "pinfold.verify.mutants": {"planting": "patching"},
    "pinfold.verify.promises": {"counters": "queries", "peers": "client"},
    "pinfold.verify.simulator": {
        "end": "quiescence",
        "faults": "faulty_io",
        "member": "process",
        "shape": "config",
        "trouble": "fault_actions",
        "watch": "monitor",
    },
    "pinfold.workloads": {
        "availability": "soak.availability",
        "cache_model": "plan.cache_model",
        "chats": "traces.chats",
        "engine_caches": "plan.engine_caches",
        "fault_soak": "soak.fault_soak",
        "gateways": "traces.gateways",
        "gauge": "resource_usage",
        "generator": "traces.generator",
        # The internal names of `hit_rate` and `usefulness` are now in benchmarks/engine_cluster.py.
        "hit_rate": "plan.cache_model",
        "hold_checker": "soak.hold_checker",
        "keeper": "soak.hold_checker",
        "model_config": "plan.model_config",
        "model_size": "plan.model_size",
        "prompts": "traces.prompts",
        "service": "soak.availability",
        "sessions": "plan.sessions",
        "steal_time": "soak.steal_time",
        "team": "workers",
        "trace": "traces.reader",
        "trace_file": "traces.files",
        "trace_formats": "traces.formats",
        "trace_summary": "traces.summary",
        "usefulness": "plan.cache_model",
        "watch": "status_poller",
        "workload": "traces.generator",
    },
}
"""For each current package, maps a module's old name to its current path below that package.

A module that has left the package has its full path.
"""


def resolve_moved_module_path(name: str) -> str:
    """Return the current path of a module, including one whose parent package has moved."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return name
    if name in DEPRECATED:
        return DEPRECATED[name]
    parent = resolve_moved_module_path(parent)
    path = MOVED.get(parent, {}).get(last, last)
    return path if path.startswith("pinfold.") else f"{parent}.{path}"


class AliasFinder:
    """An import hook that makes an old module path an alias of the current module object."""

    def find_spec(self, fullname: str, path: object, target: object = None) -> ModuleSpec | None:
        if not fullname.startswith("pinfold."):
            return None
        current = resolve_moved_module_path(fullname)
        if current == fullname or find_spec(current) is None:
            return None
        return ModuleSpec(fullname, cast(Any, self))

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module object."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        current = resolve_moved_module_path(module.__name__)
        if old in DEPRECATED:
            warnings.warn(
                f"{old} is deprecated: import {current}", DeprecationWarning, stacklevel=2
            )
        sys.modules[old] = import_module(current)

    def get_code(self, fullname: str) -> CodeType:
        """Return the current module's code, which `python -m OLD.PATH` runs."""
        spec = cast(Any, find_spec(resolve_moved_module_path(fullname)))
        return cast(CodeType, spec.loader.get_code(spec.name))


# Put this finder ahead of the standard one. Otherwise the standard finder would load each module of
# a renamed package a second time, under its old name.
sys.meta_path.insert(0, AliasFinder())
