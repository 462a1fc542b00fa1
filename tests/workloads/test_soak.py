"""The soak test: permitted data loss, resource growth, and a short run with real processes."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from attrs import evolve

from pinfold.core.answers import Described, Referred
from pinfold.core.client.calls import Ask, Do, GetGroup, GotGroup, PutDone, PutGroup
from pinfold.core.commands import Spec
from pinfold.core.directory.state import Copy, DirectoryState, Group, Meta
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, GroupId, HoldId, Key, Layout, NodeName, Role, State, Tier
from pinfold.workloads.calls import CallResult
from pinfold.workloads.client import WorkerOptions
from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.generator import make_payload
from pinfold.workloads.hold_checker import UNREADABLE_LIMIT_S, HoldChecker
from pinfold.workloads.report import Report, Sample
from pinfold.workloads.resource_usage import Usage, compute_growth
from pinfold.workloads.soak import LOSS_NODE_KILLED, SoakRun, find_groups_at_risk, scan_disk_copies
from tests.workloads.test_demo import pinfold

MB = 1 << 20


@pytest.mark.processes
def test_a_short_soak_loses_nothing_but_by_a_rule_and_its_history_could_have_happened() -> None:
    # The first faults of this seed are short ones.
    ended = pinfold("soak", "--minutes", "0.15", "--seed", "10520", "--json")
    assert ended.returncode == 0, ended.stderr
    figures = json.loads(ended.stdout)
    assert figures["problems"] == []
    assert "kill n1" in figures["recovery_s"]
    assert figures["losses"]["acknowledged and held"] > 0
    assert figures["growth"].keys() >= {"directory", "keeper", "c0"}
    judged = re.findall(r": ok: (\d+) operations", ended.stderr)
    assert sum(map(int, judged)) > 1_000


def state_of(*groups: Sequence[Copy]) -> DirectoryState:
    """Return a directory state in which groups 0, 1, ... have these copies."""
    state = DirectoryState(Meta("store", 0, 1, 1, 99, 0))
    for number, copies in enumerate(groups):
        name = GroupId(bytes([number]) * 16)
        spec = Spec(name, Key("t", "m", "1", Layout(), "p", 1), (4_096,))
        state.groups[name] = Group(name, spec, State.LOCAL, created=5)
        state.copies[name] = tuple(copies)
    return state


def copy(revision: int, node: str, role: Role = Role.AUTHORITATIVE) -> Copy:
    return Copy(CopyId(0, revision, 0), NodeName(node), False, Tier.DRAM, role, 1)


def test_at_risk_is_what_was_in_the_memory_of_the_dead_node_alone(tmp_path: Path) -> None:
    (tmp_path / "ssd").mkdir()
    for name in ("c0.6.0.blocks", "c0.7.0.part"):
        (tmp_path / "ssd" / name).write_bytes(bytes(2 * 4_096))
    state = state_of(
        [copy(6, "n1")],  # on n1's SSD
        [copy(7, "n1")],  # still being flushed to SSD
        [copy(8, "n1"), copy(9, "n2", Role.RETIRING)],  # the retiring copy can be reinstated
        [copy(10, "n1"), copy(11, "n2", Role.FREEING)],
        # n2 has other bytes: the group was recreated.
        [copy(12, "n1"), copy(4, "n2", Role.RETIRING)],
        [copy(13, "n2")],
    )
    on_disk = scan_disk_copies(tmp_path)
    assert {group[0] for group in find_groups_at_risk(state, "n1", on_disk)} == {1, 3, 4}
    assert {group[0] for group in find_groups_at_risk(state, "n1", on_disk, disk_slots=2)} == {
        1,
        3,
        4,
    }, "one block and its header fill the SSD"
    assert find_groups_at_risk(state, "n1", on_disk, disk_slots=3) == set(), (
        "the node had SSD space to flush more groups"
    )


def test_a_loss_that_no_rule_allows_is_a_violation() -> None:
    run = SoakRun(WorkloadOptions("soak", minutes=1.0), lambda sentence: None)
    one, other = GroupId(b"1" * 16), GroupId(b"2" * 16)
    run.record_losses([one], 7, {one: LOSS_NODE_KILLED})
    assert (
        run.report.ok,
        run.report.losses[LOSS_NODE_KILLED],
        run.report.losses["acknowledged and held"],
    ) == (True, 1, 7)
    run.record_losses([one, other], 7, {one: LOSS_NODE_KILLED})
    assert run.report.violations == 1
    assert other.hex() in run.report.problems[0]


class Cluster:
    """A fake `Caller` for the hold checker.

    Groups in `lost` have lost their bytes, those in `unreadable` cannot be read now, and those in
    `corrupted` return wrong bytes.
    """

    def __init__(self) -> None:
        self.gone: set[GroupId] = set()
        self.silent: set[GroupId] = set()
        self.spoilt: set[GroupId] = set()

    def flush_history(self) -> None: ...

    def call_all(self, ops: Sequence[Any], timeout_ms: int) -> list[CallResult]:
        return [
            CallResult(value, Refusal("Unreadable") if value is None else None, True, 1)
            for value in map(self.answer, ops)
        ]

    def answer(self, op: Any) -> Any:
        if isinstance(op, PutGroup):
            return PutDone(op.spec.group, CopyId(0, 1, 0), HoldId(1, 1, 0), True)
        if isinstance(op, GetGroup) and op.group not in self.gone | self.silent:
            data = [make_payload(op.group, block, 4_096) for block in range(8)]
            if op.group in self.spoilt:
                data[7] = bytes(4_096)
            route: Any = SimpleNamespace(node="n1", copy="c0.1.0")
            return GotGroup(
                op.group, route, tuple(range(8)), "crc32", (0,) * 8, Tier.DRAM, None, tuple(data)
            )
        if isinstance(op, Ask):
            state = State.EVICTED if op.query.group in self.gone else State.LOCAL  # type: ignore[union-attr]
            return evolve(DESCRIBED, state=state)
        if isinstance(op, Do):
            return Referred(getattr(op.body, "group", GroupId(b"")), HoldId(1, 2, 0), 1)
        return None


DESCRIBED = Described(None, State.LOCAL, 1, 1, 0, b"", None, None, 0, False, (), (), 0, 0)  # type: ignore[arg-type]


def keeper_of(cluster: Cluster) -> HoldChecker:
    return HoldChecker(WorkerOptions("", "keeper", "n1", 0, "", 1, 8, 4_096, soak=True), cluster)  # type: ignore[arg-type]


def test_a_keeper_tells_of_each_group_that_is_gone_and_of_each_byte_that_is_wrong() -> None:
    cluster = Cluster()
    keeper = keeper_of(cluster)
    assert keeper.put_and_hold(5) == 5
    first, second, *_ = keeper.refs
    cluster.gone, cluster.spoilt = {first}, {second}
    keeper.verify_groups(keeper.refs)
    told = keeper.take_report()
    assert told["lost"] == [first.hex()]
    assert [problem.partition(" of ")[0] for problem in told["problems"]] == [
        "BYTES-1: wrong bytes: block 7"
    ]
    assert len(keeper.refs) == 4


def test_a_group_may_be_unreadable_for_a_while_and_no_longer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    keeper = keeper_of(cluster)
    keeper.put_and_hold(2)
    cluster.silent = set(list(keeper.refs)[:1])
    keeper.verify_groups(keeper.refs)
    assert keeper.take_report()["problems"] == []
    keeper.unreadable_since = {
        group: since - UNREADABLE_LIMIT_S for group, since in keeper.unreadable_since.items()
    }
    keeper.verify_groups(keeper.refs)
    [problem] = keeper.take_report()["problems"]
    assert problem.startswith("LIVE-1")


def samples(memory: Sequence[int], files: Sequence[int]) -> list[dict[str, Usage]]:
    return [{"n1": Usage(one * MB, other)} for one, other in zip(memory, files, strict=True)]


def test_what_grows_to_the_end_is_not_flat_and_what_fills_a_cache_at_first_is() -> None:
    level = [100] * 40
    leak = list(range(100, 180, 2))
    assert compute_growth(samples([10, 40, 60, 90, *level], [30, 30, 30, 30, *level]))["n1"].is_flat
    assert not compute_growth(samples(leak, level))["n1"].is_flat
    assert not compute_growth(samples(level, leak))["n1"].is_flat
    restarts = [20 if at % 7 == 0 else 100 for at in range(40)]
    assert compute_growth(samples(restarts, level))["n1"].is_flat


def test_the_page_shows_memory_and_open_files_of_each_process() -> None:
    report = Report(
        "soak",
        samples=[
            Sample(at, 1, 1, usage={"n1": Usage(MB, 9), "c0": Usage(MB, 5)}) for at in range(8)
        ],
    )
    page = report.to_html()
    assert all(
        word in page for word in ("Memory by process, MB", "Open files by process", "c0", "n1")
    )
    assert "Memory by process" not in Report("replay", samples=[Sample(0, 1, 1)]).to_html()


def test_who_is_not_there_is_left_out() -> None:
    both = samples([100] * 8, [9] * 8)
    both[0]["c0"] = both[7]["c0"] = Usage(MB, 1)
    assert compute_growth(both).keys() == {"n1"}
    assert compute_growth([]) == {}
