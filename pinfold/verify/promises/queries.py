"""The rules that queries change nothing, and that their responses agree with the records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

from pinfold.core import answers, commands, effects
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.state import Copy, DirectoryState, Group
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName, Peer, Tier
from pinfold.core.reports import Part
from pinfold.verify.promises.records import (
    FORGOTTEN,
    RECORD_TABLES,
    count_node_slots,
    count_withheld_slots,
    find_owner,
    get_link,
    get_tier,
    get_usage,
    is_absent,
    is_live,
    is_stopping,
    list_copies_at,
    list_differing_fields,
    list_wrong_fields,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.runs import widen_step
from pinfold.verify.promises.step import Step, on_query, on_response, on_step
from pinfold.verify.reference.view import View, is_selected

SOFT_STATE = {
    "waits": ("waiters",),
    "usage": ("access",),
    "evictor": ("pressure", "quota_pressure"),
    "pacer": ("paced", "tickets", "prepaid"),
    "store_watch": ("sought",),
    "balancer": ("readers",),
}


def check_view(step: Step, view: View) -> None:
    """Check the status and the changed groups' descriptions, whether or not anyone has asked."""
    on_query.check(evolve(step, event=None, tenant="", answer=view.status))
    check_unreachable_chunks_are_counted(step.after, view)
    changed = {key for table, key, _ in step.ready.persist if table == effects.GROUPS}
    for key in sorted(changed & view.groups.keys()):
        query = commands.Describe(Peer(""), "", key)
        check_description(evolve(step, event=query, answer=view.groups[key]))


@on_step(*get_args(commands.Query))
def check_query_changes_no_record(step: Step) -> None:
    """QUERY-1: a query neither changes nor writes a record."""
    changed = list_differing_fields(step.before, step.after, RECORD_TABLES)
    require(not changed and not step.ready.persist, "QUERY-1", "a query wrote")


@on_step(commands.Explain)
def check_dry_run_has_no_effect(step: Step) -> None:
    """QUERY-1: a dry run changes no waiter, access time, request for space or rate limit."""
    changed = [
        name
        for part, names in SOFT_STATE.items()
        for name in list_differing_fields(
            getattr(step.before, part), getattr(step.after, part), names
        )
    ]
    require(not changed, "QUERY-1", "a dry run changed {}", changed)


def check_unreachable_chunks_are_counted(state: DirectoryState, view: View) -> None:
    """CHAIN-1: the status counts the chunks behind a gap. Those behind a cycle may count too."""
    if state.chains.chain_checks:  # the count is still being updated
        return
    live = {key: group.spec for key, group in state.groups.items() if is_live(group)}
    behind_gap = 0
    behind_cycle = 0
    for spec in live.values():
        ancestor = _find_farthest_ancestor(state, live, spec)
        if ancestor is None:
            behind_gap += len(spec.chunks)
        elif ancestor.parent:
            behind_cycle += len(spec.chunks)
    shown = view.status.unreachable_chunks
    is_in_range = behind_gap <= shown <= behind_gap + behind_cycle
    require(is_in_range, "CHAIN-1", "{} chunks count as unreachable, not {}", shown, behind_gap)


def _find_farthest_ancestor(
    state: DirectoryState, live: dict[GroupId, commands.Spec], spec: commands.Spec
) -> commands.Spec | None:
    """Return the head of a group's chain, a member of its cycle, or None for a gap."""
    for _ in live:
        if not spec.parent:
            break
        parent = find_chain_group(state, spec.parent)
        if parent not in live:
            return None
        spec = live[parent]
    return spec


@on_response(answers.Described)
def check_description(step: Step) -> None:
    """QUERY-2: a description shows the group's record. The reference model checks its holds."""
    state = step.after
    group = state.groups[step.event.group]
    usage = get_usage(state, group.id)
    expected = answers.Described(
        spec=group.spec,
        state=group.state,
        epoch=group.epoch,
        version=group.version,
        reason=group.reason,
        manifest=group.manifest,
        move=group.target,
        move_source=group.source,
        cause=group.cause,
        leaving=group.leaving,
        copies=tuple([_describe_copy(state, copy) for copy in state.copies[group.id]]),
        holds=tuple(sorted(step.answer.holds, key=lambda line: line.hold)),
        last_access_ms=usage.used_at_ms,
        access_count=usage.uses,
    )
    require(step.answer == expected, "QUERY-2", "{} is not {}", step.answer, expected)


def _describe_copy(state: DirectoryState, copy: Copy) -> answers.CopyLine:
    tier = get_tier(state, copy)
    pins = state.pinned.get(copy.id, 0)
    absent = is_absent(state, copy)
    return answers.CopyLine(copy.id, copy.node, tier, copy.role, absent, pins, copy.store)


@on_query(answers.Listed)
def check_listing_shows_selected_groups(step: Step) -> None:
    """QUERY-2: a page of a listing shows exactly the selected groups in its range, in order."""
    page = step.answer
    expected = [
        _make_group_line(step.after, group)
        for key, group in sorted(step.after.groups.items())
        if key > step.event.after and (key <= page.last or not page.more)
        if _matches_filters(step, group)
    ]
    require(list(page.groups) == expected, "QUERY-2", "{} is not {}", page, expected)


@on_query(answers.Listed)
def check_page_ends_at_limit(step: Step) -> None:
    """QUERY-2: a page ends at the caller's limit, at `list_look_max`, or with the last group."""
    query = step.event
    page = step.answer
    require(len(page.groups) <= query.limit, "QUERY-2", "a page exceeds its limit")
    if page.more:
        examined = sum(query.after < key <= page.last for key in step.after.groups)
        is_full = len(page.groups) == query.limit or examined >= step.config.list_look_max
        require(is_full and page.last < max(step.after.groups), "QUERY-2", "a page ends early")


def _matches_filters(step: Step, group: Group) -> bool:
    query = step.event
    return (
        is_selected(group.spec, query)
        and not step.is_foreign(group.id)
        and query.request in ("", group.spec.request)
        and query.block in ("", *group.spec.block_ids)
        and query.node in ("", *[copy.node for copy in step.after.copies[group.id]])
    )


def _make_group_line(state: DirectoryState, group: Group) -> answers.GroupLine:
    spec = group.spec
    copies = state.copies[group.id]
    owner = find_owner(copies)
    return answers.GroupLine(
        group=group.id,
        state=group.state,
        epoch=group.epoch,
        version=group.version,
        node=owner.node if owner else NodeName(""),
        tier=get_tier(state, owner) if owner else Tier.DRAM,
        copies=len(copies),
        pins=sum(state.pinned.get(copy.id, 0) for copy in copies),
        refs=state.referred.get(group.id, 0),
        size_bytes=spec.size_bytes,
        blocks=len(spec.sizes),
        tenant=spec.key.tenant,
        model=spec.key.model,
        prefix=spec.key.prefix,
        model_revision=spec.key.model_revision,
        chunks=len(spec.chunks),
    )


@on_query(answers.StatusReport)
def check_status_lists_locations(step: Step) -> None:
    """QUERY-2: the status lists each node, then each shared store, with the copies it has."""
    state = step.after
    names = sorted(name for name, node in state.nodes.items() if node.boot != FORGOTTEN)
    names += [store.name for store in step.config.stores]
    shown = [line.node for line in step.answer.nodes]
    require(shown == names, "QUERY-2", "the status lists {} instead of {}", shown, names)
    for line in step.answer.nodes:
        sizes = [copy.slots for copy in list_copies_at(state, line.node)]
        is_counted = line.used == sum(sizes) and line.copies == len(sizes)
        require(is_counted, "QUERY-2", "{} has copies of {} slots", line, sizes)


@on_query(answers.StatusReport)
def check_status_describes_nodes(step: Step) -> None:
    """QUERY-2: the status shows each node as it has registered and last reported."""
    state = step.after
    for line in step.answer.nodes:
        node = state.nodes.get(line.node)
        if node is None:
            continue
        link = get_link(state, node.name)
        symptoms = list(_iter_symptoms(state, node.name))
        is_drained = node.draining and not state.copies_at.get(node.name)
        wrong = list_wrong_fields(
            line,
            address=node.address,
            incarnation=node.incarnation,
            alive=node.alive,
            ready=link.ready and not is_stopping(link) and (Part.INBOUND, "") not in symptoms,
            draining=node.draining,
            stopped=not node.alive and (node.stopped or node.retired or is_drained),
            missing=not (node.alive or node.retired),
            store=False,
            capacity=count_node_slots(state, node.name),
            quarantined=count_withheld_slots(state, node.name),
            tiers=link.tiers,
            stuck=() if step.tenant else link.stuck,
        )
        require(not wrong, "QUERY-2", "{} is wrong: {}", line, wrong)
        shown = [(symptom.part, symptom.subject) for symptom in line.symptoms]
        require(shown == symptoms, "QUERY-2", "{} does not show {}", line, symptoms)


def _iter_symptoms(state: DirectoryState, name: NodeName) -> Iterator[tuple[Part, str]]:
    """Yield a node's symptoms. A peer is shown by its name, and only while it is alive."""
    for symptom in get_link(state, name).symptoms:
        peers = {node.address: node.name for node in state.nodes.values() if node.alive}
        if symptom.part is not Part.PEER:
            yield symptom.part, symptom.subject
        elif peer := peers.get(Peer(symptom.subject)):
            yield symptom.part, peer


@on_query(answers.StatusReport)
def check_status_describes_stores(step: Step) -> None:
    """QUERY-2: the status shows each shared store as in service, with its configured capacity."""
    for store in step.config.stores:
        (line,) = [each for each in step.answer.nodes if each.node == store.name]
        wrong = list_wrong_fields(
            line, store=True, capacity=store.capacity, alive=True, ready=True, draining=False
        )
        require(not wrong, "QUERY-2", "{} is wrong: {}", line, wrong)
        for name in "address", "incarnation", "quarantined", "tiers", "stuck", "symptoms":
            require(not getattr(line, name), "QUERY-2", "{} has a node's {}", line, name)


@on_query(answers.StatusReport)
def check_status_totals(step: Step) -> None:
    """QUERY-2: the status shows the directory's totals and counters, and the caller's limits."""
    state = step.after
    tenants = [name for name in sorted(state.tenants) if step.tenant in ("", name) or name == "*"]
    wrong = list_wrong_fields(
        step.answer,
        groups=len(state.groups),
        runs=sum(bool(group.spec.members) for group in state.groups.values()),
        unreachable_chunks=sum(
            len(state.groups[key].spec.chunks) for key in state.chains.unreachable
        ),
        clock_ms=step.now,
        store_id=state.meta.store_id,
        limits=tuple([state.tenants[name] for name in tenants]),
    )
    require(not wrong, "QUERY-2", "{} is wrong: {}", step.answer, wrong)
    require(
        dict(step.answer.counters) == state.counters, "QUERY-2", "the status has other counters"
    )


@on_query(answers.StatusReport)
def check_status_explains_purges(step: Step) -> None:
    """QUERY-2: the status lists each unfinished purge, with the nodes that it waits for."""
    state = step.after
    count = sum(
        not each.gone and step.tenant in ("", each.tenant) for each in state.purges.values()
    )
    require(
        len(step.answer.purges) == count, "QUERY-2", "the status does not list {} purges", count
    )
    for purge in step.answer.purges:
        text = purge.waiting_for
        erasing = _list_erasing_nodes(state)
        dead = [name for name, node in state.nodes.items() if not (node.alive or node.retired)]
        require(
            text and ("erase" in text) == bool(erasing), "QUERY-2", "a purge waits for {!r}", text
        )
        for name in erasing or dead:
            require(name in text, "QUERY-2", "{!r} omits {}", text, name)
        named = [name for name in purge.missing_nodes if name in state.nodes]
        require(named == sorted(dead), "QUERY-2", "{} does not name exactly {}", purge, dead)


def _list_erasing_nodes(state: DirectoryState) -> list[NodeName]:
    revision = max(state.purger.erasures.values(), default=0)
    return [name for name, link in state.membership.links.items() if 0 <= link.erased < revision]


@on_query(answers.Explained)
def check_dry_run_describes_group(step: Step) -> None:
    """QUERY-2: a dry run starts with the group's record, if the caller may know the group."""
    state = step.after
    lines = step.answer.steps
    key = widen_step(evolve(step, event=step.event.body, answer=None)).named_group
    require(bool(lines) == bool(key), "QUERY-2", "{} is explained by {}", step.event, lines)
    if key not in state.groups or step.is_foreign(key):
        require(len(lines) <= 1, "QUERY-2", "an unknown group is described")
        return
    record, *checks = lines
    group = state.groups[key]
    copies = state.copies[key]
    phrases = [f"{group.state.name} at epoch {group.epoch}, {state.referred.get(key, 0)} refs"]
    phrases += [f"at {copy.node} with {state.pinned.get(copy.id, 0)} pins" for copy in copies]
    for phrase in phrases:
        require(phrase in record, "QUERY-2", "{!r} omits {!r}", record, phrase)
    absent = sum(is_absent(state, copy) for copy in copies)
    require(record.count("absent") == absent, "QUERY-2", "{!r} miscounts absent copies", record)
    require(checks, "QUERY-2", "a dry run lists no check")


@on_query(answers.Explained)
def check_dry_run_leads_to_verdict(step: Step) -> None:
    """QUERY-2: the checks that a dry run lists lead to its verdict, which the model confirms."""
    body = step.event.body
    refusal = step.answer.refusal
    checks = step.answer.steps[1:]
    # A line ends with "yes", or with the outcome of a failed check.
    failed = {line.split()[-1] for line in checks if not line.endswith(": yes")}
    if refusal is None:
        is_explained = not failed or _succeeds_another_way(body, failed)
        require(is_explained, "QUERY-2", "{} contradict a success", checks)
    elif checks and refusal.row and type(body) not in (commands.CancelMove, commands.DropReplica):
        require(refusal.reason in failed, "QUERY-2", "{} do not explain {}", checks, refusal)


def _succeeds_another_way(body: Any, failed: set[str]) -> bool:
    """Return whether a command can succeed without the transition that is explained."""
    if getattr(body, "copies", 0) or (type(body) is commands.Evict and body.wait):
        return True
    return not failed.isdisjoint(("AlreadyThere", "Exists", "Joined"))
