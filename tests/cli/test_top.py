"""The `pinfold top` screen, driven by Textual's pilot: summaries, errors and key bindings."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from attrs import evolve

from pinfold.cli.problems import add_problems
from pinfold.core.answers import Holder, HotChain, NodeLine, StatusReport
from pinfold.core.errors import WorldError
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.reports import Part, Symptom, TierFill
from pinfold.loops.stats import Stats
from pinfold.metrics.summary import WINDOW_S, ClusterSummary, SummaryWindow

pytest.importorskip("textual", reason="textual is not installed: pip install '.[top]' in a clone")

from textual.pilot import Pilot
from textual.screen import Screen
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


def make_summary(report: StatusReport = REPORT) -> ClusterSummary:
    """Summarize one simulated minute with a slow SSD.

    Each second has 3 hits, 1 miss, 1 move and 2 refusals.
    """
    window = SummaryWindow()
    directory = Stats()
    node = Stats()
    for second in range(60):
        directory.count_event("process.misses")
        directory.count_event("process.chunk_hits", 3)
        directory.count_event("moves_committed")
        directory.count_event("process.moved_bytes", 2**20)
        directory.count_event("refused_Pinned", 2)
        directory.record_latency("process.answer", 300)
        node.count_event("process.hits.SSD", 3)
        node.record_latency("process.storage.load.SSD", 40_000 if second > 30 else 900_000)
        summary = window.summarize(
            report,
            {"directory": directory.flatten_metrics(), "node/n1": node.flatten_metrics()},
            second,
        )
    return add_problems(summary, report, {f"node/{line.node}": {} for line in report.nodes})


def run_top(
    fetch: Callable[[], ClusterSummary],
    check: Callable[[Top, Pilot[Any]], Awaitable[None]],
    size=(132, 34),
) -> None:
    """Run `top` on the summaries from `fetch`, and call `check` once the screen has content."""

    async def drive_app() -> None:
        app = Top(fetch, 60)
        async with app.run_test(size=size) as pilot:
            while (
                str(app.query_one("#now", Label).content) == "..."
                and not app.query_one("#trouble").display
            ):
                await pilot.pause(0.02)  # bounded by the test's timeout
            await check(app, pilot)

    asyncio.run(drive_app())


def read_table_rows(app: Top, name: str) -> list[list[Any]]:
    table = app.query_one(f"#{name}", DataTable)
    return [list(map(str, table.get_row_at(number))) for number in range(table.row_count)]


def test_top_summary_covers_only_the_recent_window() -> None:
    summary = make_summary()
    assert summary.slowest is not None
    assert (
        summary.hit_rate,
        summary.reads,
        summary.moves,
        summary.moved_bytes,
        summary.refusals,
    ) == (0.75, 3, 1, 2**20, {"Pinned": 2})
    assert (summary.slowest.step, summary.slowest.count) == ("storage SSD", WINDOW_S)
    assert summary.slowest.p999_us <= 50_000, "earlier slow reads have left the window"


def test_top_shows_tiers_stage_latencies_holds_and_refusals() -> None:
    async def check_screen(app: Top, _pilot: Pilot[Any]) -> None:
        headline = str(app.query_one("#now", Label).content)
        assert headline.startswith("75.0% hits, 3 reads/s, 1.0 moves/s (1MiB/s)")
        assert "bottleneck: storage SSD at node/n1" in headline
        assert [(row[0], row[2], row[4]) for row in read_table_rows(app, "tiers")] == [
            ("n1", "DRAM", "3MiB"),
            ("", "SSD", "1MiB"),
        ]
        assert [row[0] for row in read_table_rows(app, "steps")] == ["storage SSD", "route"]
        assert read_table_rows(app, "holds") == [
            ["engine-a", "12", "65s"],
            ["client/b", "1", "900ms"],
        ]
        assert read_table_rows(app, "refusals") == [["Pinned", "2.0"]]

    run_top(make_summary, check_screen)


def test_top_shows_directory_error_and_still_quits() -> None:
    def fail_fetch() -> ClusterSummary:
        raise WorldError("no answer from the directory")

    async def check_screen(app: Top, pilot: Pilot[Any]) -> None:
        assert "no answer from the directory" in str(app.query_one("#trouble", Label).content)
        assert app.query_one("#trouble").display
        await pilot.press("q")
        assert app.return_code == 0

    run_top(fail_fetch, check_screen)


def test_top_escapes_markup_and_control_characters():
    name = "job[/v2]\x1b"
    summary = make_summary(
        StatusReport((NODE,), 2, 7, 13, 0, "s", (), trouble=name, holders=(Holder(name, 1, 1),))
    )

    async def check_screen(app, pilot):
        await pilot.pause()
        assert read_table_rows(app, "holds")[0][0] == r"job[/v2]\u001b"
        assert app.export_screenshot().count(r"job[/v2]\u001b") == 2

    run_top(lambda: summary, check_screen)


def test_small_screen_shows_the_faulty_node_and_scrolls_to_the_rest():
    nodes = [evolve(NODE, node=f"main/n{number}") for number in range(40)]
    nodes[-1] = evolve(nodes[-1], symptoms=(Symptom(Part.DISK, "", "disk refuses writes"),))
    summary = make_summary(evolve(REPORT, nodes=tuple(nodes), holders=()))

    async def check_screen(app, pilot):
        async def read_screen():
            await pilot.wait_for_scheduled_animations()
            await pilot.pause()
            return [strip.text.strip() for strip in app.screen._compositor.render_strips()]

        screen = await read_screen()
        assert screen[:2] == ["unhealthy: main/n39", "main/n39: disk refuses writes"]
        assert any("main/n39  degraded" in row and "of 4MiB" in row for row in screen)
        assert not any("held by" in row or "main/n38" in row for row in screen)
        await pilot.press("ctrl+end")
        await read_screen()
        app.show_sample(summary)
        assert any("main/n38" in row for row in await read_screen())

    run_top(lambda: summary, check_screen, size=(80, 24))


def test_top_lists_the_hottest_chains():
    chain = HotChain(bytes(16), "team", "llama[/x]", 8, 20, 2**20, ("n1", "n2"))

    async def check_screen(app, pilot):
        await pilot.pause()
        assert read_table_rows(app, "hottest") == [
            ["0" * 32, "8", "20", "1MiB", "n1 n2", "team", "llama[/x]"]
        ]
        assert "llama[/x]" in app.export_screenshot()

    run_top(
        lambda: make_summary(StatusReport((NODE,), 2, 7, 13, 0, "s", (), hottest=(chain,))),
        check_screen,
    )


@pytest.mark.parametrize("fails", [False, True])
def test_top_drops_a_result_that_arrives_during_shutdown(fails):
    widgets_removed = threading.Event()
    shown = []

    def fetch():
        assert widgets_removed.wait(30)
        if fails:
            raise WorldError("no answer from the directory")
        return make_summary()

    class SlowScreen(Screen):
        async def on_unmount(self):
            widgets_removed.set()
            await self.app.workers.wait_for_complete()

    class SlowlyClosingTop(Top):
        def get_default_screen(self):
            return SlowScreen()

        def show_problem(self, *problems):
            shown.append(problems)
            super().show_problem(*problems)

    async def open_and_close():
        async with SlowlyClosingTop(fetch, 0.05).run_test():
            pass

    asyncio.run(open_and_close())
    assert widgets_removed.is_set()
    assert shown == []


def test_headline_of_an_idle_cluster_names_no_bottleneck():
    async def check_screen(app, _pilot):
        assert str(app.query_one("#now", Label).content).endswith(" holds")

    run_top(lambda: evolve(make_summary(), slowest=None), check_screen)
