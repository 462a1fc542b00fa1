"""Checks of the documented promises on one step (`specs/invariants.md`).

Each rule is one function, whose docstring starts with the ID of its promise. Its decorator says
when it runs, and `step.py` and `node_step.py` define what it sees.

A rule states a guarantee. Unit tests check the values of counters, the growth of a backoff and the
choices of a policy, so that these can change without a change here.
"""

# Importing a module adds its rules.
from pinfold.verify.promises import (  # noqa: F401
    admission,
    changes,
    effort,
    eviction,
    facts,
    heartbeats,
    inventories,
    membership,
    node_caching,
    node_facts,
    node_flush,
    node_io,
    node_link,
    node_orders,
    node_passes,
    node_refusals,
    node_relays,
    node_reports,
    node_requests,
    node_results,
    node_storage,
    node_tiers,
    node_transfers,
    queries,
    refusals,
    responses,
    runs,
    stores,
    waits,
)
from pinfold.verify.promises.client import check_client_step
from pinfold.verify.promises.directory import check_directory_step, check_dry_run, observe
from pinfold.verify.promises.node import check_node_protocol, check_node_step
from pinfold.verify.promises.wire import check_record_types

__all__ = [
    "check_client_step",
    "check_directory_step",
    "check_dry_run",
    "check_node_protocol",
    "check_node_step",
    "check_record_types",
    "observe",
]
