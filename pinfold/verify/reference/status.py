"""Rules for what the status reports about drains, purges, limits and missing copies."""

from __future__ import annotations

from pinfold.verify.reference.state import ModelState, Purge, get_selection
from pinfold.verify.reference.view import View, require


def compare_status(model: ModelState, view: View) -> None:
    """Check the status in `view`, and update the model's nodes and purges."""
    _update_hosts(model, view)
    check_drains_were_requested(model, view)
    check_pending_purges_were_requested(model, view)
    _complete_purges(model, view)
    check_limits_are_as_set(model, view)
    check_missing_copies_are_counted(model, view)


def check_drains_were_requested(model: ModelState, view: View) -> None:
    """DRAIN-1: only a command starts or ends the drain of a known node."""
    for name, host in model.hosts.items():
        is_shown = name in view.locations and view.locations[name].draining
        require(
            is_shown == host.is_draining, "DRAIN-1", f"a drain of {name} starts or ends unasked"
        )


def check_pending_purges_were_requested(model: ModelState, view: View) -> None:
    """PURGE-2: a purge is pending only from a caller's request until it first completes."""
    shown = [get_selection(each) for each in view.status.purges]
    for purge in model.purges.values():
        if get_selection(purge) in shown:
            require(purge.is_pending, "PURGE-2", "a complete purge is pending again")
            shown.remove(get_selection(purge))
    require(not shown, "PURGE-2", f"no caller asked for the purges {shown}")


def check_purge_waits_for_nodes(model: ModelState, view: View) -> None:
    """PURGE-2: a purge completes only when every node is alive or retired."""
    for name, host in model.hosts.items():
        require(
            host.is_retired or view.is_alive(name), "PURGE-2", f"a purge completes without {name}"
        )


def check_purge_leaves_no_copy(purge: Purge, view: View) -> None:
    """PURGE-2: a purge completes only when no copy that it covers is listed."""
    for group in view.groups.values():
        for copy in group.copies:
            is_covered = purge.covers(group.spec, copy.copy)
            require(not is_covered, "PURGE-2", f"{copy.copy} escapes a purge")


def check_limits_are_as_set(model: ModelState, view: View) -> None:
    """LIMIT-1: the status lists the limits that operators have set, by tenant."""
    expected = [model.limits[tenant] for tenant in sorted(model.limits)]
    require(list(view.status.limits) == expected, "LIMIT-1", "the status shows other limits")


def check_missing_copies_are_counted(model: ModelState, view: View) -> None:
    """REPL-1: the status counts the groups that have fewer copies than they were promised."""
    short = len(model.list_short_groups(view))
    require(view.status.under_replicated == short, "REPL-1", f"{short} groups lack promised copies")


def _update_hosts(model: ModelState, view: View) -> None:
    """Retire the nodes that exit after a complete drain, or are forgotten after a long outage."""
    for name, host in model.hosts.items():
        if view.is_alive(name):
            model.hosts[name] = host._replace(seen_at=view.now)
        elif model.view.is_alive(name) and not model.view.locations[name].copies:
            model.hosts[name] = host._replace(is_retired=host.is_draining)
        elif (
            name not in view.locations and host.seen_at + model.settings.node_forget_ms <= view.now
        ):
            model.hosts[name] = host._replace(is_draining=False, is_retired=True)


def _complete_purges(model: ModelState, view: View) -> None:
    """Check each purge that the status no longer lists, and note the locations that it reached."""
    shown = [get_selection(each) for each in view.status.purges]
    for key, purge in model.purges.items():
        if get_selection(purge) in shown:
            shown.remove(get_selection(purge))
        elif purge.is_pending:
            check_purge_waits_for_nodes(model, view)
            check_purge_leaves_no_copy(purge, view)
            nodes = [name for name, host in model.hosts.items() if not host.is_retired]
            stores = [line.node for line in view.status.nodes if line.store]
            model.purges[key] = purge._replace(reached=frozenset(nodes + stores))
