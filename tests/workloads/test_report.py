"""The workload report: totals, percentiles, JSON with fixed keys, and self-contained HTML."""

import json
import re
import xml.etree.ElementTree as ET
from collections import Counter
from html.parser import HTMLParser
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.workloads import plot
from pinfold.workloads.report import FaultRecord, LatencyHistogram, Report, Sample, Tally

KEYS = [
    "job",
    "ok",
    "seed",
    "seconds",
    "requests",
    "blocks",
    "hit_blocks",
    "hit_rate",
    "hit_rate_by_tier",
    "operations",
    "ops_per_s",
    "latency_us",
    "violations",
    "wrong_bytes",
    "leaked_holds",
    "orphan_copies",
    "losses",
    "bytes_verified",
    "moves_committed",
    "moves_aborted",
    "evictions",
    "demotions",
    "retries",
    "stale_routes",
    "degraded",
    "refusals",
    "faults",
    "kills",
    "pauses",
    "recovery_s",
    "growth",
    "problems",
    "settings",
]

durations = st.lists(st.integers(0, 10**12), max_size=200)


def make_histogram(values_ns: list[int]) -> LatencyHistogram:
    histogram = LatencyHistogram()
    for value in values_ns:
        histogram.record(value)
    return histogram


def make_report() -> Report:
    tally = Tally(
        requests=300,
        blocks=1_000,
        hit_blocks=640,
        bytes_verified=4096 * 640,
        retries=3,
        stale_routes=2,
        hit_blocks_by_tier=Counter(SSD=140, DRAM=500),
        refusals=Counter(NoSpace=7, Early=9),
    )
    for ns in range(1_000_000, 1_100_000, 1_000):
        tally.record("read", ns)
        tally.record("create", ns * 40)
    return Report(
        "demo",
        {"trace": "built-in", "group_blocks": 4},
        7,
        12.5,
        tally,
        moves_committed=5,
        moves_aborted=1,
        evictions=30,
        kills=1,
        pauses=1,
        faults=[
            FaultRecord("kill node", 100, 2.25),
            FaultRecord("kill node", 150, 1.0),
            FaultRecord("pause node", 299),
        ],
        samples=[Sample(n, n * 3, n * 2, {"DRAM": n / 300, "SSD": 0.5}) for n in range(0, 301, 10)],
    )


@given(durations, st.integers(0, 1000))
def test_latency_percentile_is_within_one_percent(values: list[int], per_mille: int) -> None:
    found = make_histogram(values).percentile_us(per_mille)
    if not values:
        assert found == 0.0
        return
    exact = sorted(values)[max(1, -(-len(values) * per_mille // 1000)) - 1] / 1000
    # The result is rounded to 0.1 microseconds, which adds to the error of its bucket.
    assert abs(found - exact) <= 0.01 * exact + 0.05 + 1e-9
    assert min(values) / 1000 - 0.05 - 1e-9 <= found <= max(values) / 1000 + 0.05 + 1e-9


@given(durations, durations)
def test_merged_histograms_equal_one_combined_histogram(
    first: list[int], second: list[int]
) -> None:
    merged = make_histogram(first)
    merged.merge(make_histogram(second))
    assert merged.to_json_value() == make_histogram(first + second).to_json_value()


@given(durations)
def test_latency_histogram_round_trips_through_json(values: list[int]) -> None:
    decoded = json.loads(json.dumps(make_histogram(values).to_json_value()))
    assert LatencyHistogram.from_json_value(decoded).summary() == make_histogram(values).summary()


def test_latency_summary_is_in_microseconds() -> None:
    summary = make_histogram([1_000_000] * 98 + [2_000_000, 9_000_000]).summary()
    assert summary["p50"] == pytest.approx(1_000, rel=0.01)
    assert summary["p99"] == pytest.approx(2_000, rel=0.01)
    assert (summary["p999"], summary["max"], summary["mean"], summary["count"]) == (
        9_000,
        9_000,
        1_090,
        100,
    )


def test_histogram_tolerates_negative_and_huge_times() -> None:
    histogram = make_histogram([-5, 1 << 80])
    assert histogram.min_ns == 0
    assert histogram.percentile_us(0) == 0.0
    assert histogram.percentile_us(1000) > 0


def test_histogram_bucket_count_is_bounded_for_diverse_latencies() -> None:
    histogram = make_histogram([int(1.002**power) for power in range(20_000)])
    assert len(histogram.to_json_value()[-1]) < 7_500


def test_client_statistics_merge_and_round_trip_through_json() -> None:
    first, second = make_report().tally, make_report().tally
    second.record_refusal("Pinned")
    second.record_refusal("NoSpace")
    second.record("locate", 5)
    first.merge(Tally.from_json_value(json.loads(json.dumps(second.to_json_value()))))
    assert (first.requests, first.blocks, first.hit_blocks, first.operations) == (
        600,
        2_000,
        1_280,
        401,
    )
    assert first.hit_blocks_by_tier == {"SSD": 280, "DRAM": 1_000}
    assert first.refusals == {"NoSpace": 15, "Early": 18, "Pinned": 1}
    assert {name: latency.count for name, latency in first.latency.items()} == {
        "read": 200,
        "create": 200,
        "locate": 1,
    }
    assert first.hit_rate == 0.64
    assert Tally().hit_rate == 0.0


@pytest.mark.parametrize("report", [Report("replay"), make_report()], ids=["empty", "full"])
def test_report_json_has_fixed_keys_and_no_nan(report: Report) -> None:
    stats = report.to_json()
    assert list(stats) == KEYS
    assert json.loads(json.dumps(stats, allow_nan=False)) == stats


def test_report_json_has_expected_values() -> None:
    stats = make_report().to_json()
    assert stats["hit_rate_by_tier"] == {"DRAM": 0.5, "SSD": 0.14}
    assert stats["hit_rate"] == pytest.approx(sum(stats["hit_rate_by_tier"].values()))
    assert stats["ops_per_s"] == 16.0
    assert stats["recovery_s"] == {"kill node": 2.25}, (
        "each fault name must have its longest recovery, and unmeasured faults must be omitted"
    )
    assert list(stats["latency_us"]) == ["create", "read"]
    assert {"p50", "p99", "p999"} <= set(stats["latency_us"]["read"])
    assert list(stats["refusals"].items()) == [("Early", 9), ("NoSpace", 7)]


@pytest.mark.parametrize(
    "field", ["violations", "leaked_holds", "orphan_copies", "wrong_bytes", "problems"]
)
def test_any_violation_fails_the_report(field: str) -> None:
    assert make_report().ok
    report = make_report()
    if field == "problems":
        report.problems.append("a reader saw the end of its hold twice")
    else:
        setattr(report.tally if field == "wrong_bytes" else report, field, 1)
    assert not report.ok
    assert report.to_json()["ok"] is False
    assert "Failed." in report.to_html()


class PageParser(HTMLParser):
    """Checks that tags nest, and collects a page's text and external resources."""

    VOID = ("meta", "br", "link", "img")

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.texts: list[str] = []
        self.resources: list[str] = []
        self.tags: list[str] = []
        self.feed(text)
        assert self.open == [], "every tag is closed"

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.resources += [
            f"{name}={value}" for name, value in attrs if name in {"src", "href", "data", "action"}
        ]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


def test_report_page_is_self_contained_and_deterministic(tmp_path: Path) -> None:
    make_report().write_html(tmp_path / "report.html")
    text = (tmp_path / "report.html").read_text()
    assert text == make_report().to_html()
    page = PageParser(text)
    assert page.resources == []
    assert not {"script", "link", "img", "iframe"} & set(page.tags)
    assert not re.search(r"https?:|url\(|@import", text)
    assert page.tags.count("figure") == 6


def test_report_page_shows_statistics_and_injected_faults() -> None:
    text = make_report().to_html()
    page_text = " ".join(PageParser(text).texts)
    for expected in (
        "Passed.",
        "64.00 %",
        "NoSpace",
        "kill node",
        "pause node",
        "2.25",
        "DRAM",
        "SSD",
        "read",
        "create",
    ):
        assert expected in page_text
    assert text.count('class="mark"') == 2 * 3, "three faults in two charts"
    assert (
        json.loads(re.sub("&quot;", '"', text.partition("<pre>")[2].partition("</pre>")[0]))["seed"]
        == 7
    )


def test_empty_report_renders_a_page() -> None:
    texts = PageParser(Report("replay").to_html()).texts
    assert texts.count("nothing happened") == 6


def test_report_page_escapes_untrusted_text() -> None:
    evil = '<script>alert("1")</script>&'
    report = make_report()
    report.job = evil
    report.settings = {evil: evil}
    report.problems = [evil]
    report.faults = [FaultRecord(evil, 10, 1.0)]
    report.tally.refusals = {evil: 1}
    report.tally.record(evil, 1)
    report.samples[5].fill[evil] = 0.5
    text = report.to_html()
    assert "script" not in PageParser(text).tags
    for figure in re.findall(r"<svg.*?</svg>", text, re.DOTALL):
        ET.fromstring(figure)


def test_charts_render_a_single_sample_or_value() -> None:
    report = make_report()
    report.samples = report.samples[:1]
    PageParser(report.to_html())
    for chart in (
        plot.render_bar_chart("b", [("zero", 0)]),
        plot.render_percentile_chart("s", [("zero", 0, 0, 0)]),
        plot.render_percentile_chart("s", [("same", 5.0, 5.0, 5.0)]),
        plot.render_line_chart("l", [plot.Series("s", [(3, 0)])], "x", 0.0),
        plot.render_line_chart("l", [plot.Series("s", [(3, 1)])], "x", 1.0, log_x=True),
    ):
        PageParser(chart)
        assert "nan" not in chart


def extract_chart_points(chart: str) -> list[list[tuple[float, float]]]:
    """Return the drawn points of each line in a chart."""
    return [
        [(float(x), float(y)) for x, y in (pair.split(",") for pair in points.split())]
        for points in re.findall(r'<polyline points="([^"]*)"', chart)
    ]


def test_chart_lines_are_drawn_to_scale() -> None:
    chart = plot.render_line_chart(
        "l", [plot.Series("s", [(0, 0), (50, 0.5), (100, 1)])], "x", 1.0, percent=True
    )
    (((x0, y0), (x1, y1), (x2, y2)),) = extract_chart_points(chart)
    assert (x0, x2) == (plot.LEFT, plot.WIDTH - plot.RIGHT)
    assert x1 == pytest.approx((x0 + x2) / 2)
    assert y1 == pytest.approx((y0 + y2) / 2)
    assert y0 > y2, "larger values must be drawn higher"
    for step, lines in ((2, [14, 4, 29]), (10, [2, 5])):  # a line with few points also has dots
        gap = [(x, float("nan") if x in (0, 30, 40) else 1.0) for x in range(0, 100, step)]
        assert [
            len(line)
            for line in extract_chart_points(
                plot.render_line_chart("l", [plot.Series("s", gap)], "x", 1.0)
            )
        ] == lines


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0, "0"),
        (999, "999"),
        (1_234, "1,234"),
        (12_345, "12.3 k"),
        (4.567, "4.57"),
        (2.5e9, "2.5 G"),
    ],
)
def test_chart_numbers_are_human_readable(value: float, text: str) -> None:
    assert plot.format_number(value) == text


@pytest.mark.parametrize(
    ("value", "text"), [(12.34, "12.3 us"), (1_500, "1.5 ms"), (2_000_000, "2 s")]
)
def test_chart_times_use_a_suitable_unit(value: float, text: str) -> None:
    assert plot.format_micros(value) == text


@given(st.floats(1e-6, 1e12), st.integers(1, 10))
def test_chart_axes_cover_their_values_with_few_ticks(high: float, ticks: int) -> None:
    axis = plot.make_linear_axis(high, 0, 100, ticks)
    assert axis.high >= high * (1 - 1e-9)
    assert len(axis.ticks) <= ticks + 1
    assert axis.position_of(0) == 0
    assert axis.position_of(axis.high) == pytest.approx(100)
    log = plot.make_log_axis(high / 1000, high, 0, 100)
    assert log.low <= high / 1000 * (1 + 1e-9)
    assert log.high >= high * (1 - 1e-9)
