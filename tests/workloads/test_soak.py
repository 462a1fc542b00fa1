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
from pinfold.workloads.report import Report, Sample
from pinfold.workloads.resource_usage import Usage, compute_usage_growth
from pinfold.workloads.soak.hold_checker import UNREADABLE_LIMIT_S, HoldChecker
from pinfold.workloads.soak.run import (
    LOSS_NODE_KILLED,
    SoakRun,
    find_groups_at_risk,
    scan_disk_copies,
)
from pinfold.workloads.traces.generator import make_payload
from tests.workloads.test_demo import run_pinfold

MB = 1 << 20


@pytest.mark.slow
@pytest.mark.processes
def test_short_soak_passes_loss_and_history_checks() -> None:
    # With this seed, the first faults recover quickly, which keeps the test short.
    result = run_pinfold("soak", "--minutes", "0.15", "--seed", "10520", "--json")
    assert result.returncode == 0, result.stderr
    stats = json.loads(result.stdout)
    assert stats["problems"] == []
    assert "kill n1" in stats["recovery_s"]
    assert stats["losses"]["acknowledged and held"] > 0
    assert stats["growth"].keys() >= {"directory", "keeper", "c0"}
    checked_ops = re.findall(r": ok: (\d+) operations", result.stderr)
    assert sum(map(int, checked_ops)) > 1_000


def make_directory_state(*groups: Sequence[Copy]) -> DirectoryState:
    """Return a directory state in which groups 0, 1, ... have these copies."""
    state = DirectoryState(Meta("store", 0, 1, 1, 99, 0))
    for number, copies in enumerate(groups):
        name = GroupId(bytes([number]) * 16)
        spec = Spec(name, Key("t", "m", "1", Layout(), "p", 1), (4_096,))
        state.groups[name] = Group(name, spec, State.LOCAL, created=5)
        state.copies[name] = tuple(copies)
    return state


def make_copy(revision: int, node: str, role: Role = Role.AUTHORITATIVE) -> Copy:
    return Copy(CopyId(0, revision, 0), NodeName(node), False, Tier.DRAM, role, 1)


def test_soak_permits_loss_only_of_groups_solely_in_dead_nodes_dram(tmp_path: Path) -> None:
    (tmp_path / "ssd").mkdir()
    for name in ("c0.6.0.blocks", "c0.7.0.part"):
        (tmp_path / "ssd" / name).write_bytes(bytes(2 * 4_096))
    state = make_directory_state(
        [make_copy(6, "n1")],  # on n1's SSD
        [make_copy(7, "n1")],  # still being flushed to SSD
        # Not at risk: the retiring copy on n2 can be restored to service.
        [make_copy(8, "n1"), make_copy(9, "n2", Role.RETIRING)],
        [make_copy(10, "n1"), make_copy(11, "n2", Role.FREEING)],
        # At risk: the copy on n2 is from before the group was recreated, so its data differs.
        [make_copy(12, "n1"), make_copy(4, "n2", Role.RETIRING)],
        [make_copy(13, "n2")],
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


def test_unexplained_loss_is_a_soak_violation() -> None:
    run = SoakRun(WorkloadOptions("soak", minutes=1.0), lambda message: None)
    explained = GroupId(b"1" * 16)
    unexplained = GroupId(b"2" * 16)
    run.report_lost_held_groups([explained], 7, {explained: LOSS_NODE_KILLED})
    assert (
        run.report.ok,
        run.report.losses[LOSS_NODE_KILLED],
        run.report.losses["acknowledged and held"],
    ) == (True, 1, 7)
    run.report_lost_held_groups([explained, unexplained], 7, {explained: LOSS_NODE_KILLED})
    assert run.report.violations == 1
    assert unexplained.hex() in run.report.problems[0]


class FakeCaller:
    """A fake `Caller` for the hold checker.

    Groups in `lost` have lost their bytes, those in `unreadable` cannot be read now, and those in
    `corrupted` return wrong bytes.
    """

    def __init__(self) -> None:
        self.lost: set[GroupId] = set()
        self.unreadable: set[GroupId] = set()
        self.corrupted: set[GroupId] = set()

    def flush_history(self) -> None: ...

    def call_concurrently(self, ops: Sequence[Any], timeout_ms: int) -> list[CallResult]:
        return [
            CallResult(value, Refusal("Unreadable") if value is None else None, True, 1)
            for value in map(self.respond_to, ops)
        ]

    def respond_to(self, op: Any) -> Any:
        if isinstance(op, PutGroup):
            return PutDone(op.spec.group, CopyId(0, 1, 0), HoldId(1, 1, 0), True)
        if isinstance(op, GetGroup) and op.group not in self.lost | self.unreadable:
            data = [make_payload(op.group, block, 4_096) for block in range(8)]
            if op.group in self.corrupted:
                data[7] = bytes(4_096)
            route: Any = SimpleNamespace(node="n1", copy="c0.1.0")
            return GotGroup(
                op.group, route, tuple(range(8)), "crc32", (0,) * 8, Tier.DRAM, None, tuple(data)
            )
        if isinstance(op, Ask):
            state = State.EVICTED if op.query.group in self.lost else State.LOCAL  # type: ignore[union-attr]
            return evolve(DESCRIBED, state=state)
        if isinstance(op, Do):
            return Referred(getattr(op.body, "group", GroupId(b"")), HoldId(1, 2, 0), 1)
        return None


DESCRIBED = Described(None, State.LOCAL, 1, 1, 0, b"", None, None, 0, False, (), (), 0, 0)  # type: ignore[arg-type]


def make_held_data_integrity_checker(caller: FakeCaller) -> HoldChecker:
    return HoldChecker(WorkerOptions("", "keeper", "n1", 0, "", 1, 8, 4_096, soak=True), caller)  # type: ignore[arg-type]


def test_hold_checker_reports_lost_groups_and_wrong_bytes() -> None:
    caller = FakeCaller()
    checker = make_held_data_integrity_checker(caller)
    assert checker.put_and_hold_new_groups(5) == 5
    first, second, *_ = checker.refs
    caller.lost = {first}
    caller.corrupted = {second}
    checker.find_intact_groups(checker.refs)
    report = checker.take_statistics()
    assert report["lost"] == [first.hex()]
    assert [problem.partition(" of ")[0] for problem in report["problems"]] == [
        "BYTES-1: wrong bytes: block 7"
    ]
    assert len(checker.refs) == 4


def test_hold_checker_reports_group_unreadable_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    caller = FakeCaller()
    checker = make_held_data_integrity_checker(caller)
    checker.put_and_hold_new_groups(2)
    caller.unreadable = set(list(checker.refs)[:1])
    checker.find_intact_groups(checker.refs)
    assert checker.take_statistics()["problems"] == []
    checker.unreadable_since = {
        group: since - UNREADABLE_LIMIT_S for group, since in checker.unreadable_since.items()
    }
    checker.find_intact_groups(checker.refs)
    [problem] = checker.take_statistics()["problems"]
    assert problem.startswith("LIVE-1")


def make_usage_samples(memory: Sequence[int], files: Sequence[int]) -> list[dict[str, Usage]]:
    return [
        {"n1": Usage(megabytes * MB, open_files)}
        for megabytes, open_files in zip(memory, files, strict=True)
    ]


def test_resource_growth_check_flags_leak_but_not_cache_warm_up() -> None:
    level = [100] * 40
    leak = list(range(100, 180, 2))
    assert compute_usage_growth(
        make_usage_samples([10, 40, 60, 90, *level], [30, 30, 30, 30, *level])
    )["n1"].is_within_limits
    assert not compute_usage_growth(make_usage_samples(leak, level))["n1"].is_within_limits
    assert not compute_usage_growth(make_usage_samples(level, leak))["n1"].is_within_limits
    restarts = [20 if i % 7 == 0 else 100 for i in range(40)]
    assert compute_usage_growth(make_usage_samples(restarts, level))["n1"].is_within_limits


def test_report_page_shows_memory_and_files_per_process() -> None:
    report = Report(
        "soak",
        samples=[Sample(i, 1, 1, usage={"n1": Usage(MB, 9), "c0": Usage(MB, 5)}) for i in range(8)],
    )
    page = report.to_html()
    assert all(
        text in page for text in ("Memory by process, MB", "Open files by process", "c0", "n1")
    )
    assert "Memory by process" not in Report("replay", samples=[Sample(0, 1, 1)]).to_html()


def test_resource_growth_check_omits_rarely_sampled_process() -> None:
    usage = make_usage_samples([100] * 8, [9] * 8)
    usage[0]["c0"] = usage[7]["c0"] = Usage(MB, 1)
    assert compute_usage_growth(usage).keys() == {"n1"}
    assert compute_usage_growth([]) == {}
