"""The `pinfold top` screen, driven by Textual's pilot: summaries, errors and key bindings."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from pinfold.core.answers import Holder, HotChain, NodeLine, StatusReport
from pinfold.core.errors import WorldError
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.reports import TierFill
from pinfold.loops.stats import Stats
from pinfold.metrics.summary import WINDOW_S, ClusterSummary, SummaryWindow

pytest.importorskip("textual", reason="textual is not installed: pip install 'pinfold[top]'")

from textual.pilot import Pilot
from textual.widgets import DataTable, Label

from pinfold.cli.top import Top

MIB = 256
"""One MiB, in slots."""
NODE = NodeLine(
    NodeName("n1"),
    Peer("tcp://127.0.0.1:1"),
    1,
    True,
    True,
    False,
    False,
    12 * MIB,
    4 * MIB,
    0,
    7,
    (TierFill(Tier.DRAM, 4 * MIB, 3 * MIB), TierFill(Tier.SSD, 8 * MIB, MIB)),
    (),
)
HOLDERS = (Holder("engine-a", 12, 65_000), Holder("client/b", 1, 900))
REPORT = StatusReport((NODE,), 2, 7, 13, 0, "s", (), holders=HOLDERS)


def sight_of(report: StatusReport = REPORT) -> ClusterSummary:
    """Summarize a minute with a slow SSD and, each second, 3 hits, a miss, a move and 2
    refusals.
    """
    sights = SummaryWindow()
    directory, node = Stats(), Stats()
    for second in range(60):
        directory.count_event("process.misses")
        directory.count_event("process.hits", 3)
        directory.count_event("moves_committed")
        directory.count_event("process.moved_bytes", 2**20)
        directory.count_event("refused_Pinned", 2)
        directory.record_latency("process.answer", 300)
        node.count_event("process.hits.SSD", 3)
        node.record_latency("process.storage.load.SSD", 40_000 if second > 30 else 900_000)
        sight = sights.summarize(
            report, {"directory": directory.flatten(), "node/n1": node.flatten()}, second
        )
    return sight


def on_screen(
    look: Callable[[], ClusterSummary], then: Callable[[Top, Pilot[Any]], Awaitable[None]]
) -> None:
    """Run `top` on the summaries from `fetch`, and call `check` once the screen has content."""

    async def play() -> None:
        app = Top(look, 0.05)
        async with app.run_test(size=(132, 34)) as pilot:
            while (
                str(app.query_one("#now", Label).content) == "..."
                and not app.query_one("#trouble").display
            ):
                await pilot.pause(0.02)  # bounded by the test's timeout
            await then(app, pilot)

    asyncio.run(play())


def rows(app: Top, name: str) -> list[list[Any]]:
    table = app.query_one(f"#{name}", DataTable)
    return [list(map(str, table.get_row_at(number))) for number in range(table.row_count)]


def test_a_sight_is_of_the_last_seconds() -> None:
    sight = sight_of()
    assert sight.slowest is not None
    assert (sight.hit_rate, sight.reads, sight.moves, sight.moved_bytes, sight.refusals) == (
        0.75,
        3,
        1,
        2**20,
        {"Pinned": 2},
    )
    assert (sight.slowest.step, sight.slowest.count) == ("storage SSD", WINDOW_S)
    assert sight.slowest.p999_us <= 50_000, "earlier slow reads have left the window"


def test_the_screen_shows_tiers_steps_holds_and_refusals() -> None:
    async def look(app: Top, _pilot: Pilot[Any]) -> None:
        said = str(app.query_one("#now", Label).content)
        assert said.startswith("75.0% hits, 3 reads/s, 1.0 moves/s (1MiB/s)")
        assert "bottleneck: storage SSD at node/n1" in said
        assert [(row[0], row[2], row[4]) for row in rows(app, "tiers")] == [
            ("n1", "DRAM", "3MiB"),
            ("", "SSD", "1MiB"),
        ]
        assert [row[0] for row in rows(app, "steps")] == ["storage SSD", "route"]
        assert rows(app, "holds") == [["engine-a", "12", "65s"], ["client/b", "1", "900ms"]]
        assert rows(app, "refusals") == [["Pinned", "2.0"]]

    on_screen(sight_of, look)


def test_a_directory_that_does_not_answer_is_said_and_the_keys_work() -> None:
    def fail() -> ClusterSummary:
        raise WorldError("no answer from the directory")

    async def look(app: Top, pilot: Pilot[Any]) -> None:
        assert "no answer from the directory" in str(app.query_one("#trouble", Label).content)
        assert app.query_one("#trouble").display
        await pilot.press("q")
        assert app.return_code == 0

    on_screen(fail, look)


def test_names_are_shown_as_text():
    name = "job[/v2]\x1b"
    sight = sight_of(
        StatusReport((NODE,), 2, 7, 13, 0, "s", (), trouble=name, holders=(Holder(name, 1, 1),))
    )

    async def check(app, pilot):
        await pilot.pause()
        assert rows(app, "holds")[0][0] == r"job[/v2]\u001b"
        assert app.export_screenshot().count(r"job[/v2]\u001b") == 2

    on_screen(lambda: sight, check)


def test_the_screen_lists_the_hottest_chains():
    chain = HotChain(bytes(16), "team", "llama[/x]", 8, 20, 2**20, ("n1", "n2"))

    async def check(app, pilot):
        await pilot.pause()
        assert rows(app, "hottest") == [["0" * 32, "8", "20", "1MiB", "n1 n2", "team", "llama[/x]"]]
        assert "llama[/x]" in app.export_screenshot()

    on_screen(
        lambda: sight_of(StatusReport((NODE,), 2, 7, 13, 0, "s", (), hottest=(chain,))), check
    )
