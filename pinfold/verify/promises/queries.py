"""QUERY-2: the responses that describe the cluster agree with its records.

The reference model checks descriptions and the status against the history and the stored bytes.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import answers, commands
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.state import DirectoryState, Group, NodeLink
from pinfold.core.effects import GROUPS
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, NodeName, Peer, Tier
from pinfold.core.reports import Part
from pinfold.verify.promises.runs import widen_step
from pinfold.verify.promises.step import Step, require
from pinfold.verify.reference.view import View, is_selected


def check_query(step: Step, answer: Any) -> None:
    match answer:
        case answers.Described():
            expected = _describe(
                step.after, step.after.groups[widen_step(step, None).event.group], answer
            )
            require(answer == expected, "QUERY-2", f"{answer} instead of {expected}")
        case answers.Listed():
            _check_listing(step, answer)
        case answers.StatusReport():
            _check_status(step, answer)
        case answers.Explained():
            _check_explanation(step, answer)


def check_view(step: Step, view: View) -> None:
    """Check the status and the changed groups' descriptions, whether or not anyone has asked."""
    _check_status(evolve(step, tenant=""), view.status)
    if not step.after.chain_checks:
        _check_unreachable_count(step.after, view)
    for key in {
        key for table, key, record in step.ready.persist if table == GROUPS and record
    } & view.groups.keys():
        expected = _describe(step.after, step.after.groups[key], view.groups[key])
        require(view.groups[key] == expected, "QUERY-2", "{} is not {}", view.groups[key], expected)


def _check_unreachable_count(state: DirectoryState, view: View) -> None:
    """CHAIN-1: the status counts the chunks behind a gap. Those behind a cycle may count too."""
    parents = {key: each.spec.parent for key, each in view.groups.items() if view.is_live(key)}
    parents = {key: each and find_chain_group(state, each) for key, each in parents.items()}
    ends = [each for key, each in parents.items() for _ in view.groups[key].spec.chunks]
    for _ in parents:
        ends = [parents.get(key, key) for key in ends if key]
    gaps, shown = sum(key not in parents for key in ends), view.status.unreachable_chunks
    require(
        gaps <= shown <= len(ends), "CHAIN-1", f"{shown} chunks count as unreachable, not {gaps}"
    )


def _describe(state: DirectoryState, group: Group, told: answers.Described) -> answers.Described:
    lines = [
        answers.CopyLine(
            c.id,
            c.node,
            state.hints.get(c.id, c.tier),
            c.role,
            c.absent,
            state.pinned.get(c.id, 0),
            c.store,
        )
        for c in state.copies[group.id]
    ]
    last_access_ms, access_count = state.access.get(group.id, (0, 0, 0))[1:3]
    return answers.Described(
        *(group.spec, group.state, group.epoch, group.version, group.reason, group.manifest),
        *(group.target, group.source, group.cause, group.leaving, tuple(lines)),
        *(tuple(sorted(told.holds, key=lambda line: line.hold)), last_access_ms, access_count),
    )


def _check_listing(step: Step, answer: answers.Listed) -> None:
    state, query, lines = step.after, step.event, []
    for key, group in sorted(state.groups.items()):
        spec, copies = group.spec, state.copies[key]
        if (
            key > query.after
            and is_selected(spec, query)
            and not step.is_foreign(key)
            and query.request in ("", spec.request)
            and query.block in ("", *spec.block_ids)
            and query.node in ("", *[copy.node for copy in copies])
        ):
            owners = [
                (c.node, state.hints.get(c.id, c.tier)) for c in copies if c.role is AUTHORITATIVE
            ]
            lines.append(
                answers.GroupLine(
                    *(key, group.state, group.epoch, group.version),
                    *(owners[0] if owners else (NodeName(""), Tier.DRAM)),
                    len(copies),
                    sum(state.pinned.get(copy.id, 0) for copy in copies),
                    *(state.referred.get(key, 0), spec.size_bytes, len(spec.sizes)),
                    *(spec.key.tenant, spec.key.model, spec.key.prefix, spec.key.model_revision),
                    len(spec.chunks),
                )
            )
    page = tuple([line for line in lines if not answer.more or line.group <= answer.last])
    require(
        answer.groups == page and len(page) <= query.limit, "QUERY-2", f"{answer} is not {page}"
    )
    if answer.more:
        examined = sum(query.after < key <= answer.last for key in state.groups)
        is_full = len(page) == query.limit or examined >= step.config.list_look_max
        require(is_full and answer.last < max(state.groups), "QUERY-2", "a page ends early")


def _check_status(step: Step, answer: answers.StatusReport) -> None:
    state, lines = step.after, list[Any]()

    def count(location: str) -> tuple[int, int]:
        slots = [c.slots for copies in state.copies.values() for c in copies if c.node == location]
        return sum(slots), len(slots)

    names = {node.address: name for name, node in state.nodes.items() if node.alive}
    for name, node in sorted(state.nodes.items()):
        link, (used, copies) = state.links.get(name, NodeLink()), count(name)
        symptoms = [
            (each.part, names.get(Peer(each.subject)) if each.part is Part.PEER else each.subject)
            for each in link.symptoms
        ]
        if node.boot != "forgotten":
            unusable = sum(fill.quarantined + fill.short + fill.overhead for fill in link.tiers)
            is_ready = link.ready and not link.evicted[0] and (Part.INBOUND, "") not in symptoms
            lines.append(
                (
                    *(name, node.address, node.incarnation, node.alive, is_ready, node.draining),
                    *(False, node.capacity, used, unusable, copies, link.tiers),
                    () if step.tenant else link.stuck,
                    [each for each in symptoms if each[1] is not None],
                )
            )
    for store in step.config.stores:
        used, copies = count(store.name)
        lines.append(
            (
                store.name,
                "",
                0,
                True,
                True,
                False,
                True,
                store.capacity,
                used,
                0,
                copies,
                (),
                (),
                [],
            )
        )
    shown = [
        (
            *(e.node, e.address, e.incarnation, e.alive, e.ready, e.draining, e.store, e.capacity),
            *(e.used, e.quarantined, e.copies, e.tiers, e.stuck),
            [(each.part, each.subject) for each in e.symptoms],
        )
        for e in answer.nodes
    ]
    require(shown == lines, "QUERY-2", "the status shows {} instead of {}", shown, lines)
    limits = [
        each
        for name, each in sorted(state.tenants.items())
        if step.tenant in ("", name) or name == "*"
    ]
    purges = [
        each for each in state.purges.values() if not each.gone and step.tenant in ("", each.tenant)
    ]
    require(
        (answer.groups, answer.clock_ms, answer.store_id)
        == (len(state.groups), step.now, state.meta.store_id)
        and (dict(answer.counters), list(answer.limits)) == (state.counters, limits)
        and (answer.unreachable_chunks, len(answer.purges))
        == (sum(len(state.groups[key].spec.chunks) for key in state.unreachable), len(purges))
        and answer.runs == sum(bool(group.spec.members) for group in state.groups.values()),
        "QUERY-2",
        "{} has wrong totals",
        answer,
    )
    dead = [name for name, node in state.nodes.items() if not (node.alive or node.retired)]
    for blocker in [each.waiting_for for each in answer.purges]:
        erasing = [
            n
            for n, link in state.links.items()
            if 0 <= link.erased < max(state.erasures.values(), default=0)
        ]
        is_named = all(name in blocker for name in erasing or dead) and bool(erasing) == (
            "erase" in blocker
        )
        require(blocker and is_named, "QUERY-2", f"a purge waits for {blocker}")


def _check_explanation(step: Step, answer: answers.Explained) -> None:
    """Check that the steps of a dry run lead to its verdict. The model checks the verdict."""
    body, refusal = widen_step(evolve(step, event=step.event.body), None).event, answer.refusal
    key = getattr(getattr(body, "spec", body), "group", None)
    group = None if step.is_foreign(key) else step.after.groups.get(key)  # type: ignore[arg-type]
    require(bool(answer.steps) == bool(key), "QUERY-2", "{} is explained by {}", body, answer.steps)
    if group is None:
        require(len(answer.steps) <= 1, "QUERY-2", "an unknown group is described")
        return
    record, *checks = answer.steps
    copies = step.after.copies[group.id]
    pins = [f"at {c.node} with {step.after.pinned.get(c.id, 0)} pins" for c in copies]
    parts = [
        f"{group.state.name} at epoch {group.epoch}, {step.after.referred.get(group.id, 0)} refs",
        *pins,
    ]
    is_right = all(part in record for part in parts) and record.count("absent") == sum(
        c.absent for c in copies
    )
    require(is_right and checks, "QUERY-2", f"a dry run describes a group as {record}")
    failed = [each.rpartition(" ")[2] for each in checks if not each.endswith(": yes")]
    failed = [reason for reason in failed if reason not in ("Exists", "Joined")]
    if refusal and refusal.row and not isinstance(body, commands.CancelMove | commands.DropReplica):
        require(
            refusal.reason in failed,
            "QUERY-2",
            f"{checks} do not explain {refusal}",
        )
    # These commands can succeed by another transition than the one that is explained.
    is_diverted = getattr(body, "copies", 0) or (type(body) is commands.Evict and body.wait)
    is_diverted = (
        is_diverted or "AlreadyThere" in failed or any(each.endswith("Joined") for each in checks)
    )
    is_diverted = is_diverted or any(each.endswith("Exists") for each in checks)
    require(refusal or is_diverted or not failed, "QUERY-2", f"{checks} contradict a success")
