"""The model identity of an SGLang server, from its arguments. See `docs/engines/identity.md`."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any, Final

from pinfold.engines.identity import (
    Identity,
    Unidentified,
    Weights,
    find_cached_hub_commit,
    hash_json_value,
    identify_model_weights,
)
from pinfold.engines.identity.model import PRIVATE_PREFIX
from pinfold.engines.identity.weight_tracker import Checksum, WeightTracker
from pinfold.engines.versions import read_identity_fields, require_attributes
from pinfold.system.clock import seconds_since_host_boot, wall_time_ns

log = logging.getLogger("pinfold.engines.sglang")
MODEL_SETTINGS: Final = (
    "load_format",
    "model_loader_extra_config",
    "model_impl",
    "json_model_override_args",
    "context_length",
    "dtype",
    "quantization",
    "modelopt_quant",
    "rl_quant_profile",
    "kv_cache_dtype",
    "is_embedding",
)
"""Model arguments that are part of the identity even at their defaults."""
CHANGED_MODEL_SETTINGS: Final = ("quantize_and_serve", "training_free_loop")
"""Arguments that join those if they are set, as in release 0.6, so that the digest stays."""
NO_CHECKSUM: Final = Checksum("none", gap="no scheduler has attached the backend")


class ServerIdentity(Identity):
    """An identity that follows a server's weights, and knows when the server's KV does not.

    With MLA, every rank loads the pages that rank 0 stores, so private names are equal on all ranks
    that have the same `server_id`. SGLang sends each reset and each update to all ranks.
    """

    def __init__(self, server_id: str, *args: Any, **options: Any) -> None:
        self._server_id = server_id
        self._updates = 0
        self._clears = 0
        self._private_reason = ""
        """Why the current name is private, if it is. Each flush would otherwise log it again."""
        self._has_kv = True
        """Whether SGLang's caches may hold any KV. A backend can be attached at any time."""
        self._has_older_kv = False
        """Whether they may hold KV of other weights than those of `_checksum`."""
        self._has_unknown_kv = False
        """Whether they may hold KV from before an update that no backend has seen."""
        self.has_stale_kv = False
        """Whether they may hold KV of other weights than the current ones."""
        self._has_update_failed = False
        super().__init__(*args, **options)
        self.start_tracking(None)

    def start_tracking(self, checksum: Checksum | None, *, is_late: bool = False) -> None:
        """Let the current name stand for the weights with this checksum, or for none.

        With `is_late`, the server has run before the backend was attached.
        """
        self._has_unknown_kv = is_late
        self._checksum = checksum
        known = checksum and self._add_updates(checksum)
        self._tracker = WeightTracker(self, known, log, reset="clear of the storage backend")

    def _add_updates(self, checksum: Checksum) -> Checksum:
        """A partial checksum may miss an update, so each update then counts as new weights."""
        if checksum.gap:
            return checksum._replace(value=f"{checksum.value}-{self._updates}")
        return checksum

    def record_update(self, reason: str) -> None:
        """Take a new private name, because the weights are about to change."""
        self._has_update_failed = False
        self._leave_name(reason)
        if self._checksum is not None and self._checksum.gap:
            self._has_older_kv = self._has_kv

    def _leave_name(self, reason: str) -> None:
        self.has_stale_kv = self._has_kv  # first, so that a thread that sees the new name sees this
        self._updates += 1
        self._tracker.record_update(reason)

    def record_failed_update(self) -> None:
        """Note that the weights are not those that the revision file will name."""
        self._has_update_failed = True

    def record_checksum(self, checksum: Checksum | None, *, is_clear: bool = False) -> None:
        """Take the name of the weights with this checksum, or else a private one.

        A clear of the backend also reads the revision file. The name follows the weights even if
        SGLang's own KV does not, because `has_stale_kv` keeps that KV out of the cluster.
        """
        if checksum is None or checksum != self._checksum:
            self._leave_name("the weights have changed")
            self._has_older_kv = self._has_kv
        if is_clear or self._updates:  # only then can the name change
            self._has_older_kv |= self._has_unknown_kv
        self._checksum = checksum
        self.has_stale_kv = self._has_older_kv
        if is_clear:
            self._clears += 1
            self._tracker.record_call()  # a partial checksum may have missed a direct write
            if self._has_update_failed:
                self.take_new_revision()  # discards it
        known = checksum and self._add_updates(checksum)
        self._tracker.record_reset(known, read_revision=is_clear)

    def record_new_kv(self) -> None:
        """Note that SGLang is about to compute or load KV."""
        self._has_kv = True

    def record_flush(self) -> None:
        """Note that SGLang's caches are empty, and that no transfer is in flight."""
        self._has_kv = False
        self._has_older_kv = False
        self._has_unknown_kv = False
        self.has_stale_kv = False

    def switch_to_unshared_identity(self, reason: str, *, quiet: bool = False) -> None:
        suffix = hash_json_value([self._server_id, self._updates, self._clears])
        name = self.make_name(Weights(self._model, PRIVATE_PREFIX + suffix))
        if reason == self._private_reason and name == self.name:
            return
        self._private_reason = reason
        if not quiet:
            log.warning("pinfold: not sharing KV with other engines: %s", reason)
        self.set_name(name, quiet=quiet)


def build_server_identity(
    context: Any,
    settings: dict[str, Any],
    parts: dict[str, Any],
    server_id: str,
    *,
    respelled: dict[str, Any],
    may_be_updated: bool,
    model: str,
    revision: str,
    revision_file: str,
) -> ServerIdentity:
    """Return the identity of the server whose arguments are in `context`.

    `context` is SGLang's module `runtime_context`, and `settings` is the result of
    `describe_settings`. `parts` describes the engine, its model and its KV layout. The values in
    `respelled` replace those of the arguments. With `may_be_updated`, only `revision` can name the
    weights.
    """
    require_attributes(
        "SGLang",
        context.get_model(),
        "model_path",
        "weight_cache_mode",
        "modelopt_checkpoint_restore_path",
        "checkpoint_engine_wait_weights_before_ready",
    )
    require_attributes("SGLang", context.get_exec(), "moe.kt_weight_path")
    args = context.get_model()
    draft = context.get_spec()
    started_ns = _process_start_ns()

    def identify_weights(
        path: str, version: str | None, load_format: str, file: str = "config.json"
    ) -> Weights:
        commit = find_cached_hub_commit(path, version, args.download_dir, file)
        return identify_model_weights(path, commit, load_format=load_format, loaded_ns=started_ns)

    def identify_main_weights() -> Weights:
        if may_be_updated:
            raise Unidentified(
                "the storage backend was first attached at run time, possibly after an update"
            )
        sources = {
            "--weight-cache-mode": args.weight_cache_mode not in ("off", "daemon"),
            "--modelopt-checkpoint-restore-path": args.modelopt_checkpoint_restore_path,
            "--checkpoint-engine-wait-weights-before-ready": (
                args.checkpoint_engine_wait_weights_before_ready
            ),
        }
        if flags := [flag for flag, is_set in sources.items() if is_set]:
            raise Unidentified(f"with {flags[0]}, they do not come from {args.model_path}")
        return identify_weights(args.model_path, args.revision, args.load_format)

    def read_arguments(source: Any, *names: str) -> dict[str, Any]:
        resolved = read_identity_fields("SGLang", source, *names)
        values = {name: respelled.get(name, value) for name, value in resolved.items()}
        return {name: value for name, value in values.items() if value is not None}

    settings = dict(settings)
    model_settings = read_arguments(args, *MODEL_SETTINGS)
    for name in CHANGED_MODEL_SETTINGS:
        if f"args.{name}" in settings:
            model_settings[name] = settings.pop(f"args.{name}")
    parts = parts | {
        "model": model_settings,
        "attention": context.attention_backends(),
        "draft": read_arguments(
            draft,
            "speculative_algorithm",
            "speculative_draft_model_quantization",
            "speculative_draft_kv_cache_dtype",
            "speculative_draft_attention_backend",
        ),
    }
    try:
        if draft.speculative_draft_model_path not in (None, args.model_path):
            source = draft.speculative_draft_model_path, draft.speculative_draft_model_revision
            parts["draft"]["weights"] = identify_weights(
                *source, draft.speculative_draft_load_format or args.load_format
            )
        if args.quantization_param_path:
            parts["kv_scales"] = identify_weights(args.quantization_param_path, None, "auto")
        if cpu_experts := context.get_exec().moe.kt_weight_path:
            settings["args.kt_weight_path"] = identify_weights(cpu_experts, None, "auto")
        # Page hashes contain the LoRA adapter's ID. The ID is random for adapters loaded at run
        # time, but depends only on name and path for those given at startup, so identify their
        # weights.
        adapters = context.get_lora().lora_paths or ()
        parts["lora"] = {
            each.lora_name: identify_weights(each.lora_path, None, "auto", "adapter_config.json")
            for each in adapters
        }
    except Unidentified as error:
        log.warning(
            "pinfold: not sharing KV with other engines: cannot identify a draft model, an "
            "adapter or other additional weights: %s",
            error,
        )
        parts["private"] = server_id
    if settings:  # absent otherwise, so that a plain server keeps the digest of release 0.6
        parts["settings"] = settings
    if context.get_observability().forward_hooks:
        log.warning("pinfold: not sharing KV with other engines: --forward-hooks may change it")
        parts["private"] = server_id
    log.info(
        "pinfold: PYTHONHASHSEED=%s (SGLang's page hashes do not depend on it)",
        os.environ.get("PYTHONHASHSEED"),
    )
    return ServerIdentity(
        server_id,
        model or args.model_path.rstrip("/"),
        parts,
        identify_main_weights,
        revision=revision,
        revision_file=revision_file,
        dummy=args.load_format == "dummy",
        log=log,
    )


def _process_start_ns() -> int:
    """Return this process's wall-clock start time, which precedes its loading of any weights."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return (
        wall_time_ns()
        - int(seconds_since_host_boot() * 1e9)
        + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
    )
