"""Measure pinfold against other systems, as ratios within one run.

    python -m benchmarks [SECTION ...] [--quick] [--json] [--plot FOLDER] [--write PAGE]

full_cache      loads alone and engines on a full cache, against Redis, Mooncake Store and the last
                release. For one measurement, see `python -m benchmarks.full_cache --help`
loads           plain TCP loads in calls of two sizes, and their server's CPU time, against Redis
                and the last release
ssd_rate        the SSD tier's writes and cold reads, against fio with direct I/O
growth          a directory with 1,000 and with 200,000 runs (--quick: 20,000)

These run only if named:

busy_engine     a vLLM worker's transfers beside a busy Python thread (needs torch)
vllm_queue      a busy vLLM's time to the first token, in virtual time (needs `make engines`)
vllm_backlogs   vLLM's hits, steps and scheduler CPU time in long queues (needs `make engines`)
long_hits       whether vLLM's workers keep up with long hits and stores (needs `make engines`)
long_lookups    the CPU time of a long lookup in vLLM and SGLang (needs `make engines`)
sglang_loads    SGLang's load rate on the host and over a delayed link (needs `make engines`, root)
ssd_hits        the CPU time of a hit from the host's own SSD (needs `make engines`)
containers      loads of an engine in its own container, against a host process (needs root)
connecting      the time to connect to servers without keys, against the last release
usable_hits     usable prefix hits of a full cache
page_cost       the CPU time per page of an embedded cache, against a LocalCache
streaming_writes  the CPU time of a streaming write, against `put_cache`
strided_blocks  the CPU time of strided and (K, V) blocks, against contiguous ones (needs torch)
deletions       a node's steps with 1,000 and with 100,000 deletions that its storage refuses
fleet           the busiest directory's CPU time per recorded request, with one to eight cells
hot_chain       the share of a hot chain's reads that each node serves
slow_store      loads, spills and hits with a slow or hung S3 bucket
first_token     a small transformer's time to first token from each tier

Exits with 1 if a result misses its bound, or if a baseline is missing.
Data goes into the temporary folder; set TMPDIR to use another disk.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
from importlib import import_module
from pathlib import Path
from time import monotonic
from types import FrameType

from benchmarks import show
from benchmarks.measure import (
    FULL,
    QUICK,
    SectionResult,
    describe_python,
    log_progress,
    report_problems,
)

DEFAULT_SECTIONS = "full_cache", "loads", "ssd_rate", "growth"
SECTIONS = (
    *DEFAULT_SECTIONS,
    "busy_engine",
    "vllm_queue",
    "vllm_backlogs",
    "long_hits",
    "long_lookups",
    "sglang_loads",
    "ssd_hits",
    "containers",
    "connecting",
    "usable_hits",
    "page_cost",
    "streaming_writes",
    "strided_blocks",
    "deletions",
    "fleet",
    "hot_chain",
    "slow_store",
    "first_token",
)


def _exit_on_signal(signal_number: int, _frame: FrameType | None) -> None:
    """Exit on SIGTERM as on Ctrl-C, so that the run stops every process that it started."""
    sys.exit(128 + signal_number)


def main() -> int:
    parser = argparse.ArgumentParser(
        "benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "sections",
        nargs="*",
        metavar="SECTION",
        help="default: all but those that run only if named",
    )
    parser.add_argument("--quick", action="store_true", help="fewer and shorter runs")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    parser.add_argument(
        "--plot",
        type=Path,
        metavar="FOLDER",
        help="write a page with plots there, named after the sections",
    )
    parser.add_argument(
        "--write",
        type=Path,
        metavar="PAGE",
        help="replace each section's tables in this Markdown page",
    )
    args = parser.parse_args()
    if unknown := [name for name in args.sections if name not in SECTIONS]:
        parser.error(f"unknown section {unknown[0]}: choose from {', '.join(SECTIONS)}")
    if args.write and not args.write.is_file():
        parser.error(f"the page {args.write} does not exist")
    if args.plot and not args.plot.is_dir():
        parser.error(f"the folder {args.plot} does not exist")
    signal.signal(signal.SIGTERM, _exit_on_signal)
    log_progress(describe_python())
    sections: dict[str, SectionResult] = {}
    for name in args.sections or DEFAULT_SECTIONS:
        log_progress(name)
        started = monotonic()
        sections[name] = import_module(f"benchmarks.{name}").run(QUICK if args.quick else FULL)
        log_progress(f"  {monotonic() - started:.0f} s")
        if not args.json:
            print(*show.format_markdown(name, sections[name]), sep="\n", flush=True)
        # Without a baseline, the page would lose its ratios to that peer.
        if args.write and not sections[name].missing:
            show.update_page(args.write, name, sections[name])
    host = {"python": describe_python(), "cores": os.cpu_count(), "load": os.getloadavg()[0]}
    report = json.dumps(
        {"machine": host, **{name: result.to_json() for name, result in sections.items()}}, indent=1
    )
    if args.json:
        print(report)
    if args.plot:
        file = args.plot / f"{'-'.join(args.sections) or 'benchmarks'}.html"
        file.write_text(show.render_html(sections, report), encoding="utf-8")
        log_progress(str(file))
    return report_problems(sections.values())


if __name__ == "__main__":
    sys.exit(main())
