"""Measures usable hits (cached chunks before a prompt's first miss) with the real client, directory
and node state machines.

The cluster runs on virtual time. Requests are built by the code behind `find_prefix` and
`store_chain`. A chunk takes one slot, and no data is stored.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final

from pinfold.client import chains
from pinfold.core.client.calls import Call, Calls, Done, Op
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory.records.members import list_groups_with_chunk
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.evolve import evolve
from pinfold.core.ids import Key, Layout, Peer, Tier, group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig

ENGINE: Final = Peer("client/engine")
LAYOUT: Final = Layout()
Chain = Sequence[Hashable]


def make_cache_keys(chain: Chain, tenant: str = "tenant") -> list[Key]:
    return [Key(tenant, "model", "1", LAYOUT, str(block), 1) for block in chain]


class EngineCluster(EmbeddedCluster):
    """An embedded cluster with one engine on `host`, and nodes with capacities given in chunks.

    Each node runs on a host with the node's name.
    """

    def __init__(self, capacities: Mapping[str, int], *, host: str = "", **settings: Any) -> None:
        self.capacities = dict(capacities)
        self.node_settings: dict[str, Any] = {}
        self.failed_stores = 0
        directory = DirectoryConfig(**settings)
        super().__init__(
            EmbeddedConfig(
                tuple(capacities), directory=directory, inventory_ms=60_000, checks=False
            )
        )
        self.add_client(ClientConfig(ENGINE, (DIRECTORY,), "engine", host=host))
        self.settle()

    def node_config(self, name: str) -> NodeConfig:
        tiers = (TierRoom(Tier.DRAM, self.capacities[name]),)
        settings = {"tiers": tiers, "host": name, "group_slots": 64} | self.node_settings
        return evolve(super().node_config(name), **settings)

    def serve_request(
        self, chain: Chain, *, tenant: str = "tenant", step: int = 256, **options: Any
    ) -> int:
        """Look up a request's cached prefix and store the remaining chunks, `step` at a time.

        Return the length of the cached prefix, in chunks.
        """
        self.advance(1)
        keys = make_cache_keys(chain, tenant)
        routes: chains.Routes = []
        for lookup in chains.make_lookup_requests(keys, "", True):
            found = self.call(ENGINE, lookup.op)
            assert isinstance(found, Done), found
            routes += lookup.finish(found.value)
        hits = chains.count_cached_prefix(routes)
        for start in range(hits, len(keys), step):
            groups, parents = chains.assign_keys_and_parents(
                keys, [[b"x"]] * min(step, len(keys) - start), start
            )
            self._run_ops_to_completion(
                [put.op for put in chains.make_put_requests(groups, parents, **options)]
            )
        return hits

    def _run_ops_to_completion(self, ops: list[Op]) -> None:
        replies = self.members[ENGINE].replies
        self.tell(ENGINE, Calls(tuple(Call(f"{self.steps}.{at}", op) for at, op in enumerate(ops))))
        self.settle()
        while len(replies) < len(ops):
            self.advance(10)
        self.failed_stores += sum(not isinstance(outcome, Done) for _, outcome in replies)
        replies.clear()

    def nodes_storing_chunks(self, chain: Chain, tenant: str = "tenant") -> list[set[str]]:
        """Return the nodes with a readable copy of each chunk, without counting an access."""
        return [
            {
                copy.node
                for group in list_groups_with_chunk(self.state, group_id(key))
                for copy in filter(is_readable, self.state.copies[group])
            }
            for key in make_cache_keys(chain, tenant)
        ]

    def usable_prefix_length(self, chain: Chain, lost_node: str = "") -> int:
        """Return the length of the readable prefix, assuming that the node `lost_node` is lost."""
        return next(
            (
                at
                for at, nodes in enumerate(self.nodes_storing_chunks(chain))
                if not nodes - {lost_node}
            ),
            len(chain),
        )
