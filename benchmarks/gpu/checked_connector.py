"""`PinfoldConnector` with a `BlockChecker` in its worker. The engines of `exact` import it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from vllm.v1.kv_cache_interface import group_kernel_blocks

from benchmarks.gpu.block_checks import BlockChecker
from benchmarks.gpu.exact import PLANTED_REQUEST, TALLY_VARIABLE
from pinfold.engines.vllm import PinfoldConnector
from pinfold.engines.vllm.hooks import wrap_method


class CheckedConnector(PinfoldConnector):
    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        blocks = self._kv_cache_config.num_blocks
        groups = [
            [group_kernel_blocks(kv_caches[name], blocks) for name in group.layer_names]
            for group in self.connector_worker.spec.config.groups
        ]
        self._checker = BlockChecker(groups, Path(os.environ[TALLY_VARIABLE]))
        self._running_loads: dict[int, Any] = {}
        wrap_method(self._worker, "submit_store", self._on_store)
        wrap_method(self._worker, "submit_load", self._on_load)
        wrap_method(self._worker, "get_finished", self._on_poll)

    def _on_store(self, submit: Any, job_id: int, blocks: Any, transfer: Any) -> Any:
        # pinfold comes first, so that its copies do not wait for the checker's.
        result = submit(job_id, blocks, transfer)
        self._checker.record_store(transfer)
        return result

    def _on_load(self, submit: Any, job_id: int, transfer: Any, *args: Any, **kwargs: Any) -> Any:
        self._running_loads[job_id] = transfer
        return submit(job_id, transfer, *args, **kwargs)

    def _on_poll(self, get_finished: Any) -> Any:
        results = get_finished()
        for result in results:
            transfer = self._running_loads.pop(result.job_id, None)
            if transfer is None or transfer.request in self._worker.failed_requests:
                continue
            if PLANTED_REQUEST in transfer.request:
                self._checker.plant_wrong_byte(transfer)
            self._checker.check_load(transfer)
        return results
