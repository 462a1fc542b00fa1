"""A pytest plugin that runs LMCache's unmodified L2 adapter tests on pinfold's (`make engines`)."""

from __future__ import annotations

import os
import uuid
from typing import Any

import lmcache.v1.distributed.l2_adapters.mock_l2_adapter as theirs

from pinfold.engines.lmcache import PinfoldL2Adapter


class Judged(PinfoldL2Adapter):
    """pinfold's adapter, taking the configuration of LMCache's mock adapter and using a new tenant.

    The upstream lookups name no layout, so this class sets one.
    """

    def __init__(self, config: Any) -> None:
        super().__init__(
            {
                "endpoint": os.environ["PINFOLD_ENDPOINT"],
                "tenant": uuid.uuid4().hex,
                "layout": "theirs",
            }
        )
        self._max_capacity_bytes = int(config.max_size_gb * 2**30)


theirs.MockL2Adapter = Judged
