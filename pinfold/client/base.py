"""What the blocking and the asyncio connection have in common."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from typing import Final

from pinfold.client import calls
from pinfold.client.batches import RefusalLog
from pinfold.client.calls import Group, Request
from pinfold.client.device import choose_checksum
from pinfold.client.futures import CopyWorkers
from pinfold.client.runner import CallRunner
from pinfold.core import answers, commands
from pinfold.core.client.calls import Ask, BeginGroup
from pinfold.core.client.state import ClientConfig
from pinfold.core.ids import (
    HoldId,
    Key,
    NodeName,
    Tier,
)
from pinfold.loops.client.future import check_timeout
from pinfold.loops.interrupts import run_to_completion
from pinfold.settings.cells import (
    split_endpoints,
)

CLOSE_MS: Final = 2_000
"""How long `close` waits for the release of the session's holds.

Any holds that remain are released when the session's lease expires.
"""


class ConnectionBase:
    """State shared by the synchronous and asyncio connections."""

    def __init__(self, loop: CallRunner) -> None:
        self._loop = loop
        self._local_reader = loop.make_local_reader()
        self._copy_workers = CopyWorkers()
        self._refusal_log = RefusalLog()
        # A session with a name stays open after this connection closes. A session without a name is
        # closed with the connection.
        self._ends_session = not loop.config.session_name
        self._finalizer = weakref.finalize(
            self, loop.close, end_session=self._ends_session, timeout_ms=CLOSE_MS
        )

    @property
    def config(self) -> ClientConfig:
        """The connection's effective configuration."""
        return self._loop.config

    @property
    def found_holds(self) -> tuple[answers.HoldLine, ...]:
        """Holds that already existed under this client's `session_name` when it opened its session.

        They may come from a previous process, and this client should release them. The first
        command opens the session; `release_request("")` opens it without other effects.
        """
        return self._loop.collect_from_client_states(lambda state: state.session.found)

    @property
    def lost_holds(self) -> tuple[HoldId, ...]:
        """Holds that the directory has ended, oldest first.

        The directory ends a hold if the held data or the session was lost.
        """
        return self._loop.collect_from_client_states(lambda state: state.lost_holds)

    @property
    def counters(self) -> dict[str, int]:
        """Cumulative counters by name.

        Examples are `retries`, `stale_routes`, `breakers_opened` and `failed.<reason>`.
        """
        per_cell = self._loop.collect_from_client_states(lambda state: (dict(state.counters),))
        return {
            name: sum(cell_counters.get(name, 0) for cell_counters in per_cell)
            for counters in per_cell
            for name in counters
        }

    @property
    def cells(self) -> dict[str, bool]:
        """Each cell's name, and whether the cell responded to the latest probe.

        Empty if the connection was created without a cell list.
        """
        return self._loop.cells

    def set_cells(self, endpoints: str | Sequence[str]) -> None:
        """Replace the cell list.

        Holds in removed cells end. Raises ValueError if the list is invalid or lacks the home cell.
        """
        run_to_completion(partial(self._loop.set_cells, split_endpoints(endpoints)))

    def _make_locate_request_for_advice(self, groups: Sequence[Group]) -> Request[answers.Located]:
        request = calls.make_locate_request(groups, False, False, "")
        if self._loop.cells and isinstance(request.op, Ask):
            request.op = calls.AskEveryCell(request.op.query)
        return request

    def _make_begin_write_op(
        self,
        key: Key,
        sizes: int | Sequence[int],
        node: str,
        tier: Tier,
        request: str,
        keep_pin: bool,
    ) -> BeginGroup:
        group = calls.to_group_id(key)
        block_sizes = calls.list_blocks(
            (sizes for _ in range(key.blocks)) if isinstance(sizes, int) else sizes
        )
        spec = commands.Spec(
            group,
            key,
            block_sizes,
            request=request,
            checksum=choose_checksum(self._loop.device, group, tier),
        )
        return BeginGroup(spec, NodeName(node), tier, request, keep_pin)

    def _close(self, timeout_ms: int) -> None:
        check_timeout(int(timeout_ms))
        self._loop.close(end_session=self._ends_session, timeout_ms=timeout_ms)
        self._finalizer.detach()
        self._copy_workers.stop()
