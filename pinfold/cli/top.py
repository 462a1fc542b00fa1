"""The dashboard of `pinfold top`. No other module imports textual.

Samples are taken in a separate thread, so that the keyboard still works while the directory is not
responding.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import ClassVar, Final

from rich.text import Text
from textual import work
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Grid
from textual.widgets import DataTable, Footer, Label, Sparkline

from pinfold.core.errors import PinfoldError
from pinfold.core.ids import SLOT_BYTES
from pinfold.loops.logs import printable
from pinfold.metrics.summary import Sight, standing_of
from pinfold.settings.units import about_size, about_time

REMEMBERED: Final = 120
"""The number of samples in the hit rate sparkline."""
BAR: Final = 12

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

    BINDINGS: ClassVar[list[BindingType]] = [Binding("q,escape", "quit", "Quit")]
    CSS = """
    Screen { overflow: hidden; }
    Grid { grid-size: 2; height: 1fr; }
    #hottest { column-span: 2; display: none; }
    DataTable { border: round $primary; height: 100%; overflow-x: hidden; }
    Sparkline { height: 2; margin: 0 1; }
    Label { margin: 0 1; width: 100%; }
    #trouble { color: $text-error; display: none; }
    """

    def __init__(self, look: Callable[[], Sight], every_s: float) -> None:
        super().__init__()
        self._look = look
        self._every_s = every_s
        self._rates: deque[float] = deque(maxlen=REMEMBERED)

    def compose(self) -> ComposeResult:
        yield Label("...", id="now", markup=False)
        yield Label("", id="trouble", markup=False)
        yield Sparkline([], id="rates")
        with Grid():
            yield from (DataTable[Text](id=name, show_cursor=False) for name in TABLES)
        yield Footer()

    def on_mount(self) -> None:
        for name, columns in TABLES.items():
            table = self.query_one(f"#{name}", DataTable)
            table.border_title, table.can_focus = name, False
            table.add_columns(*columns)
        self.ask()

    @work(thread=True)
    def ask(self) -> None:
        """Take a sample and display it.

        The next sample is scheduled only afterwards, so that slow responses do not pile up.
        """
        try:
            sight = self._look()
        except PinfoldError as error:
            self.call_later(self.tell, str(error))
        else:
            self.call_later(self.show, sight)
        self.call_later(self.set_timer, self._every_s, self.ask)

    def tell(self, trouble: str) -> None:
        """Show a problem on the error line, or hide the line if `problem` is ""."""
        label = self.query_one("#trouble", Label)
        label.update(printable(trouble))
        label.display = bool(trouble)

    def show(self, sight: Sight) -> None:
        self.tell(sight.trouble and f"no new groups: {sight.trouble}")
        if sight.hit_rate is not None:
            self._rates.append(sight.hit_rate)
            self.query_one(Sparkline).data = [*self._rates]
        rate = "no reads" if sight.hit_rate is None else f"{sight.hit_rate:.1%} hits"
        rate += (
            "" if sight.prefix_hit_rate is None else f" ({sight.prefix_hit_rate:.1%} usable prefix)"
        )
        slow = sight.slowest and f", bottleneck: {sight.slowest.step} at {sight.slowest.process}"
        moved = f"{sight.moves:.1f} moves/s ({about_size(sight.moved_bytes)}/s)"
        text = (
            f"{rate}, {sight.reads:.0f} reads/s, {moved}, {sight.evictions:.1f} evictions/s, "
            f"{sight.holds} holds{slow or ''}"
        )
        self.query_one("#now", Label).update(printable(text))
        self._fill("tiers", _tiers(sight))
        worst = {each.step: each for each in sorted(sight.steps, key=lambda each: each.p99_us)}
        times = [
            (each, map(about_time, (each.p50_us, each.p99_us, each.p999_us)))
            for each in reversed(worst.values())
        ]
        self._fill("steps", ((each.step, each.process, *told) for each, told in times))
        self._fill(
            "holds",
            (
                (each.owner, str(each.holds), about_time(1_000 * each.oldest_ms))
                for each in sight.holders
            ),
        )
        self._fill("refusals", ((reason, f"{each:.1f}") for reason, each in sight.refusals.items()))
        self._fill("hottest", _hottest(sight))
        self.query_one("#hottest").display = bool(sight.hottest)

    def _fill(self, name: str, rows: Rows) -> None:
        table = self.query_one(f"#{name}", DataTable)
        table.clear()
        # Wrap each cell in `Text`, because textual parses a plain string as markup.
        table.add_rows([Text(printable(cell)) for cell in row] for row in rows)


def _hottest(sight: Sight) -> Rows:
    for chain in sight.hottest:
        traffic = str(chain.groups), str(chain.reads_per_s), about_size(chain.bytes_per_s)
        yield chain.head.hex(), *traffic, " ".join(chain.nodes), chain.tenant, chain.model


def _tiers(sight: Sight) -> Rows:
    for line in sight.nodes:
        how = (
            "store"
            if line.store
            else standing_of(line.alive, line.ready, line.draining, bool(line.symptoms))
        )
        fills = [(fill.tier.name, fill.used, fill.capacity) for fill in line.tiers] or [
            ("", line.used, line.capacity)
        ]
        for number, (tier, used, capacity) in enumerate(fills):
            full = round(BAR * used / capacity) if capacity else 0
            bar = "█" * full + "░" * (BAR - full)
            name = ("", "") if number else (line.node, how)
            yield (
                *name,
                tier,
                bar,
                about_size(used * SLOT_BYTES),
                f"of {about_size(capacity * SLOT_BYTES)}",
            )
