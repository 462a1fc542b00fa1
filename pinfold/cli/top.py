"""The dashboard of `pinfold top`. No other module imports textual.

Samples are taken in a separate thread, so that the keyboard still works while the directory is not
responding.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import ClassVar, Final

from rich.text import Text
from textual import work
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Grid
from textual.widgets import DataTable, Footer, Label, Sparkline

from pinfold.cli.problems import sort_unhealthy_first
from pinfold.core.errors import PinfoldError
from pinfold.core.ids import SLOT_BYTES
from pinfold.loops.logs import escape_unprintable
from pinfold.metrics.summary import ClusterSummary, format_node_status
from pinfold.settings.units import format_count, format_rounded_size, format_rounded_time

HISTORY_SAMPLES: Final = 120
"""The number of samples in the hit rate sparkline."""
BAR_WIDTH: Final = 12
PROBLEMS_MAX: Final = 5
TWO_COLUMNS_WIDTH: Final = 120
"""In a narrower terminal, the tables are stacked, and empty ones are hidden."""

TABLES: Final = {
    "tiers": ("node", "", "tier", "used", "", ""),
    "steps": ("step", "slowest at", "P50", "P99", "P99.9"),
    "holds": ("held by", "holds", "oldest"),
    "refusals": ("refused", "per second"),
    "hottest": ("chain", "groups", "reads/s", "per second", "nodes", "tenant", "model"),
}

Rows = Iterable[tuple[str, ...]]


class Top(App[None]):
    """A terminal dashboard that shows a new sample of the cluster every `interval_s` seconds."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q,escape", "quit", "Quit"),
        Binding("tab", "focus_next", "Next table", priority=True),
    ]
    CSS = """
    Screen { overflow: hidden; }
    Grid { grid-size: 2; height: 1fr; }
    #hottest { column-span: 2; display: none; }
    DataTable { border: round $primary; height: 100%; overflow-x: hidden; }
    DataTable:focus { border: round $accent; }
    Grid.narrow { layout: vertical; overflow-y: auto; }
    .narrow DataTable { height: auto; max-height: 6; }
    .narrow #tiers { height: 1fr; min-height: 9; max-height: 100%; }
    .narrow .empty { display: none; }
    Sparkline { height: 2; margin: 0 1; }
    Label { margin: 0 1; width: 100%; }
    #trouble { color: $text-error; display: none; }
    """

    def __init__(self, take_sample: Callable[[], ClusterSummary], interval_s: float) -> None:
        super().__init__()
        self._take_sample = take_sample
        self._interval_s = interval_s
        self._hit_rates: deque[float] = deque(maxlen=HISTORY_SAMPLES)

    def compose(self) -> ComposeResult:
        yield Label("", id="trouble", markup=False)
        yield Label("...", id="now", markup=False)
        yield Sparkline([], id="rates")
        with Grid():
            yield from (DataTable[Text](id=name, show_cursor=False) for name in TABLES)
        yield Footer()

    def on_mount(self) -> None:
        for name, columns in TABLES.items():
            table = self.query_one(f"#{name}", DataTable)
            table.border_title = name
            table.add_columns(*columns)
        self.refresh_sample()

    @work(thread=True)
    def refresh_sample(self) -> None:
        """Take a sample and display it.

        The next sample is scheduled only afterwards, so that slow responses do not pile up.
        """
        try:
            sample = self._take_sample()
        except PinfoldError as error:
            self.call_later(self._finish_refresh, partial(self.show_problem, str(error)))
        else:
            self.call_later(self._finish_refresh, partial(self.show_sample, sample))

    def _finish_refresh(self, show: Callable[[], None]) -> None:
        # textual can still deliver callbacks while its shutdown removes the widgets.
        if self.is_running:
            show()
            self.set_timer(self._interval_s, self.refresh_sample)

    def show_problem(self, *problems: str) -> None:
        """Show the first problems at the top of the screen, in place of the earlier ones."""
        lines = [escape_unprintable(each) for each in problems[:PROBLEMS_MAX]]
        if len(problems) > PROBLEMS_MAX:
            lines.append(f"and {len(problems) - PROBLEMS_MAX} more: run `pinfold status`")
        label = self.query_one("#trouble", Label)
        label.update("\n".join(lines))
        label.display = bool(lines)

    def show_sample(self, sample: ClusterSummary) -> None:
        self.show_problem(*sample.problems)
        self.query_one(Grid).set_class(self.size.width < TWO_COLUMNS_WIDTH, "narrow")
        if sample.hit_rate is not None:
            self._hit_rates.append(sample.hit_rate)
            self.query_one(Sparkline).data = [*self._hit_rates]
        rate = "no reads" if sample.hit_rate is None else f"{sample.hit_rate:.1%} hits"
        rate += (
            ""
            if sample.prefix_hit_rate is None
            else f" ({sample.prefix_hit_rate:.1%} usable prefix)"
        )
        bottleneck = (
            sample.slowest and f", bottleneck: {sample.slowest.step} at {sample.slowest.process}"
        )
        moved = f"{sample.moves:.1f} moves/s ({format_rounded_size(sample.moved_bytes)}/s)"
        text = (
            f"{rate}, {sample.reads:.0f} reads/s, {moved}, {sample.evictions:.1f} evictions/s, "
            f"{format_count(sample.holds, 'hold')}{bottleneck or ''}"
        )
        self.query_one("#now", Label).update(escape_unprintable(text))
        self._fill_table("tiers", _make_tier_rows(sample))
        worst = {each.step: each for each in sorted(sample.steps, key=lambda each: each.p99_us)}
        times = [
            (each, map(format_rounded_time, (each.p50_us, each.p99_us, each.p999_us)))
            for each in reversed(worst.values())
        ]
        self._fill_table(
            "steps", ((each.step, each.process, *percentiles) for each, percentiles in times)
        )
        self._fill_table(
            "holds",
            (
                (each.owner, str(each.holds), format_rounded_time(1_000 * each.oldest_ms))
                for each in sample.holders
            ),
        )
        self._fill_table(
            "refusals", ((reason, f"{each:.1f}") for reason, each in sample.refusals.items())
        )
        self._fill_table("hottest", _make_hot_chain_rows(sample))
        self.query_one("#hottest").display = bool(sample.hottest)

    def _fill_table(self, name: str, rows: Rows) -> None:
        table = self.query_one(f"#{name}", DataTable)
        position = round(table.scroll_y)
        table.clear()
        # Wrap each cell in `Text`, because textual parses a plain string as markup.
        table.add_rows([Text(escape_unprintable(cell)) for cell in row] for row in rows)
        table.scroll_y = table.scroll_target_y = position  # `clear` has scrolled to the top
        table.set_class(not table.row_count, "empty")


def _make_hot_chain_rows(sample: ClusterSummary) -> Rows:
    for chain in sample.hottest:
        traffic = str(chain.groups), str(chain.reads_per_s), format_rounded_size(chain.bytes_per_s)
        yield chain.head.hex(), *traffic, " ".join(chain.nodes), chain.tenant, chain.model


def _make_tier_rows(sample: ClusterSummary) -> Rows:
    for line in sort_unhealthy_first(sample.nodes, sample.unhealthy):
        node_state = format_node_status(line)
        fills = [(fill.tier.name, fill.used, fill.capacity) for fill in line.tiers] or [
            ("", line.used, line.capacity)
        ]
        for index, (tier, used, capacity) in enumerate(fills):
            filled = round(BAR_WIDTH * used / capacity) if capacity else 0
            bar = "█" * filled + "░" * (BAR_WIDTH - filled)
            name = ("", "") if index else (line.node, node_state)
            yield (
                *name,
                tier,
                bar,
                format_rounded_size(used * SLOT_BYTES),
                f"of {format_rounded_size(capacity * SLOT_BYTES)}",
            )
