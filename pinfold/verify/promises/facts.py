"""The rules about what the directory concludes from a node's report about one copy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pinfold.core import orders, reports
from pinfold.core.directory.state import Copy
from pinfold.core.ids import FREEING, INCOMING, WRITING
from pinfold.verify.promises.records import find_copy, get_group_of, get_tier, is_awaited
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import Step, on_node_message

WITH_FACTS = (reports.Report, reports.Heartbeat)
SUCCESSES = (reports.Sealed, reports.CopyDone)


def iter_valid_facts(step: Step, *kinds: type) -> Iterator[tuple[Any, Copy]]:
    """Yield each fact that must take effect, with the copy as it was recorded before."""
    for fact in step.facts:
        copy = find_copy(step.before, fact.copy) if type(fact) in kinds else None
        if copy and _is_valid(step, fact, copy):
            yield fact, copy


def _is_valid(step: Step, fact: Any, copy: Copy) -> bool:
    node = step.before.nodes[step.event.node]
    return copy.node in (node.name, *node.stores) and fact != reports.Sealed(copy.id, b"")


@on_node_message(*WITH_FACTS)
def check_unknown_copy_is_freed(step: Step) -> None:
    """CAP-1: a finished copy without a record is freed, unless a restore may yet adopt it."""
    for fact in step.facts:
        is_unknown = type(fact) in SUCCESSES and fact.copy not in step.before.group_of
        if is_unknown and not fact.copy.shard and not is_awaited(step.before, step.event.node):
            require(
                fact.copy in step.list_ordered_copies(orders.Free), "CAP-1", "{} is ignored", fact
            )


@on_node_message(*WITH_FACTS)
def check_invalid_fact_is_ignored(step: Step) -> None:
    """FENCE-1: a fact about another node's copy, or a seal without a hash, has no effect."""
    if len(step.facts) == 1:
        (fact,) = step.facts
        copy = find_copy(step.before, getattr(fact, "copy", None))
        if copy and not _is_valid(step, fact, copy):
            require(find_copy(step.after, copy.id) == copy, "FENCE-1", "{} counts", fact)


@on_node_message(*WITH_FACTS)
def check_result_ends_transfer(step: Step) -> None:
    """ORDER-1: a result ends a write or transfer. The copy stays exactly if its bytes are right."""
    for fact, old in iter_valid_facts(step, *SUCCESSES, reports.CopyFailed):
        new = find_copy(step.after, old.id)
        require(not new or new.role is not INCOMING, "ORDER-1", "{} leaves {}", fact, new)
        group = get_group_of(step.before, old)
        manifest = getattr(fact, "manifest", b"")
        if len(step.facts) > 1 or old.role is not INCOMING or step.is_contested(group.id, manifest):
            continue
        is_good = type(fact) in SUCCESSES and (group.state is WRITING or manifest == group.manifest)
        is_kept = new is not None and new.role is not FREEING
        require(is_kept == is_good, "ORDER-1", "{} leaves {}", fact, new)


@on_node_message(*WITH_FACTS)
def check_lost_or_freed_copy_is_dropped(step: Step) -> None:
    """ORDER-1: a copy leaves the record once its node has lost it, or has freed it as ordered."""
    for fact, old in iter_valid_facts(step, reports.CopyLost, reports.Freed):
        if type(fact) is reports.CopyLost or old.role is FREEING:
            require(not find_copy(step.after, old.id), "ORDER-1", "{} is ignored", fact)


@on_node_message(reports.Report)
def check_tier_change_is_shown(step: Step) -> None:
    """QUERY-2: a copy is shown in the tier that its node reported last."""
    for fact, old in iter_valid_facts(step, reports.TierChanged):
        *_, last = [each for each in step.facts if getattr(each, "copy", None) == old.id]
        new = find_copy(step.after, old.id)
        if new and fact == last:
            require(get_tier(step.after, new) == fact.tier, "QUERY-2", "{} is ignored", fact)
