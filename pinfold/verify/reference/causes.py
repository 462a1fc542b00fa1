"""Causes of refusals, and those that several commands share.

A rule yields `must(reason)` if the call has to fail, and `may(reason)` if a caller cannot tell.
A call with several causes may be refused for any of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from pinfold.core.answers import Described
from pinfold.core.commands import Spec
from pinfold.core.ids import WRITING, NodeName
from pinfold.verify.reference import capacity
from pinfold.verify.reference.context import Call


class RefusalCause(NamedTuple):
    reason: str
    is_certain: bool


Causes = Iterator[RefusalCause]


def must(reason: str) -> RefusalCause:
    return RefusalCause(reason, is_certain=True)


def may(reason: str) -> RefusalCause:
    return RefusalCause(reason, is_certain=False)


def refuse_without_content(call: Call, group: Described) -> Causes:
    """REFUSE-2: a group can be held or copied only between its write and its eviction."""
    if group.state is WRITING:
        yield must("NotSealed")
    if not call.view.is_live(group.spec.group):
        yield must("Unreadable")


def refuse_stale_epoch(call: Call, group: Described) -> Causes:
    """REFUSE-2: a command that expects an epoch acts only at that epoch."""
    if call.request.expected_epoch and call.request.expected_epoch != group.epoch:
        yield must("StaleEpoch")


def refuse_unknown_node(call: Call, name: NodeName) -> Causes:
    """REFUSE-2: a shared store is not a node. A name that the status omits may be unknown."""
    if name not in call.view.locations:
        yield may("UnknownNode")
    elif call.view.is_store(name):
        yield must("UnknownNode")


def refuse_over_hold_limit(call: Call) -> Causes:
    """REFUSE-2: a session at its limit of holds gets no more."""
    if call.count_holds_left() <= 0:
        yield must("TooManyHolds")


def refuse_over_quota(call: Call, spec: Spec) -> Causes:
    """QUOTA-1: no new copy takes a tenant above its quota."""
    model = call.model
    tenant = spec.key.tenant
    if capacity.is_too_large_for_quota(model, tenant, spec.slots):
        yield must("TooLarge")
    if capacity.is_quota_uncertain(model, tenant):
        yield may("NoSpace")
    elif capacity.exceeds_quota(model, tenant, spec.slots):
        # Usage is recounted in the background after a change of limits.
        yield may("NoSpace") if model.limits else must("NoSpace")
