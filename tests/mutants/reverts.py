"""Mutants that revert the fixes of defects found on real clusters. The swarm must find each."""

from __future__ import annotations

from typing import Any

from pinfold.core.client import get
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.policy import eviction, redundancy
from pinfold.core.directory.records import chains, health
from pinfold.core.evolve import evolve
from pinfold.core.node import copy_jobs, freeing, machine, registration
from pinfold.verify.mutants.declaration import declare_mutant, find_mutants
from pinfold.verify.mutants.patching import Patcher


@declare_mutant("store", "LIVE-1", "reads wait for a store that is known to hang")
def inject_bug_hung_store_delays_reads(patcher: Patcher) -> None:
    patcher.replace_function(health.list_unreadable_media, lambda *_: [])


@declare_mutant("store", "LIVE-1", "loads beyond a node's limit fail instead of waiting")
def inject_bug_loads_beyond_the_limit_fail(patcher: Patcher) -> None:
    can_accept = copy_jobs._can_accept_job
    patcher.replace_function(
        can_accept,
        lambda ctx, body: can_accept(ctx, body) and len(ctx.state.jobs) < ctx.config.jobs_max,
    )
    on_route = get._on_route_received
    patcher.replace_function(
        on_route, lambda ctx, record, route: on_route(ctx, record, evolve(route, loadable=False))
    )


@declare_mutant("store", "CHAIN-1", "a slow store fills with tails whose parents were evicted")
def inject_bug_slow_store_keeps_unusable_tails(patcher: Patcher) -> None:
    queue = chains.queue_children
    patcher.replace_function(queue, lambda state, parent, **_: queue(state, parent))
    patcher.replace_function(
        eviction._drop_victim,
        lambda ctx, rank, location: (
            rank[-2] * eviction._evict_victim(ctx, ctx.state.groups[rank[-1]], location)
        ),
    )


@declare_mutant("move", "REPL-1", "a drain drops promised copies, and nothing replaces them")
def inject_bug_drain_drops_requested_copies(patcher: Patcher) -> None:
    patcher.replace_function(redundancy.repair_group, lambda *_, **__: redundancy.Repair.IDLE)


@declare_mutant("lease expiry", "PURGE-1", "draining a dead node does not release a purge")
def inject_bug_dead_node_blocks_purges(patcher: Patcher) -> None:
    patcher.replace_attribute(
        membership,
        "evolve",
        lambda record, **changes: evolve(
            record, **{name: value for name, value in changes.items() if name != "retired"}
        ),
    )


@declare_mutant("tiers", "COPY-2", "a node with a smaller SSD deletes the files that do not fit")
def inject_bug_smaller_ssd_deletes_files(patcher: Patcher) -> None:
    recover = machine.recover_copy_found_at_startup

    def recover_or_delete(ctx: Any, event: Any) -> None:
        recover(ctx, event)
        if ctx.state.surplus.pop(event.copy, None) is not None:
            freeing.start_freeing(ctx, ctx.state.copies[event.copy], free_ordered=False)

    patcher.replace_function(recover, recover_or_delete)


@declare_mutant("inventory", "LIVE-1", "a node builds its whole inventory in one step")
def inject_bug_inventory_stalls_reads(patcher: Patcher) -> None:
    patcher.replace_attribute(registration, "PARTS_PER_STEP", 10**6)


REVERTS = {mutant.name: mutant for mutant in find_mutants(dict(globals()))}
