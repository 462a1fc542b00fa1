"""A pytest plugin that runs vLLM's unmodified file tier tests on pinfold's tier (`make engines`).

Many of them check that a chunk has a file, so each successful put creates an empty one.
"""

from __future__ import annotations

import os
import uuid
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, patch

import vllm.v1.kv_offload.tiering.fs.manager as theirs

from pinfold.engines.vllm import PinfoldTier


class ChunkFileMapper:
    """Replaces vLLM's mapper from chunks to file names."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)

    def get_file_name(self, key: Any) -> str:
        return str(self._folder / key.hex())


class TierUnderUpstreamTests(PinfoldTier):
    """pinfold's tier, taking the arguments of vLLM's file tier.

    Each `root_dir` maps to its own tenant, so tiers share chunks only if they have the same folder.
    """

    def __init__(
        self,
        *given: Any,
        root_dir: str,
        n_read_threads: int = 0,
        n_write_threads: int = 0,
        **more: Any,
    ) -> None:
        tenant = uuid.uuid5(uuid.NAMESPACE_URL, f"{os.getpid()}{root_dir}").hex
        # The upstream tests have a mock spec and no workers.
        with patch.multiple(
            "pinfold.engines.vllm.tier",
            check_staging_pool_exists_and_unlink=DEFAULT,
            check_tier_is_safe_without_connector=DEFAULT,
        ):
            super().__init__(
                *given,
                endpoint=os.environ["PINFOLD_ENDPOINT"],
                tenant=tenant,
                timeout="4s",
                revision="1",
                **more,
            )
        self.file_mapper = ChunkFileMapper(root_dir)
        self._standalone = False  # upstream tests call drain_jobs() to wait, not to reset

    def _store_and_announce(self, keys: list[Any], *others: Any) -> list[bool]:
        stored = super()._store_and_announce(keys, *others)
        for key, is_there in zip(keys, stored, strict=True):
            if is_there:
                Path(self.file_mapper.get_file_name(key)).touch()
        return stored

    @property
    def _lookup_manager(self) -> Any:
        return self._finder

    @property
    def events(self) -> Any:
        return None if self._announced is None else list(self._events)


theirs.FileSystemTierManager = TierUnderUpstreamTests
