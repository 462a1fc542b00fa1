"""Runs the health checks as an operator would, and reads the table of their results."""

import json
import re
from pathlib import Path
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from pinfold.workloads.workers import run_module

PAGE = Path(__file__).parents[2] / "specs" / "failure_model.md"
HOST_FINDINGS = ("shm", "clock", "python", "memory", "data path")
"""What `doctor` says about the host of the test, whatever the cluster's state."""


class Verdict(NamedTuple):
    """A check's result, with its text about the faults, or the names that this must contain."""

    word: str
    text: str = ""


class Row(NamedTuple):
    status: Verdict
    doctor: Verdict
    unready: set[str]
    alerts: set[str]


def read_table() -> dict[str, Row]:
    section = PAGE.read_text().partition("## Symptoms of each fault")[2].partition("\n## ")[0]
    rows = {}
    for line in [line for line in section.splitlines() if line.startswith("| ")][1:]:
        event, status, doctor, unready, alerts = map(str.strip, line.strip("|").split("|"))
        verdicts = [Verdict(cell.partition(":")[0], cell) for cell in (status, doctor)]
        rows[event] = Row(*verdicts, _list_names(unready), _list_names(alerts))
    return rows


def _list_names(cell: str) -> set[str]:
    return set(re.findall(r"`(.*?)`", cell))


def is_as_documented(seen: Verdict, documented: Verdict) -> bool:
    is_named = all(name in seen.text for name in _list_names(documented.text))
    return seen.word in documented.word.split(" or ") and is_named


def run_command(cluster, *arguments):
    options = "--config", str(cluster.config_file)
    return run_module("pinfold", *options, *arguments, env=cluster.environment(), timeout=360)


def check_status(cluster) -> Verdict:
    done = run_command(cluster, "status", "--check", "--json", "--timeout", "3s")
    if not done.returncode:
        return Verdict("passes")
    report = json.loads(done.stdout or "{}")
    if "unhealthy" not in report:
        return Verdict("fails", (done.stdout + done.stderr).replace(cluster.endpoint, "directory"))
    return Verdict("fails", ", ".join(report["unhealthy"] + report["broken_links"]))


def check_doctor(cluster) -> Verdict:
    done = run_command(cluster, "doctor", "--json")
    problems = [
        f"{each['what']}: {each['sentence']}"
        for each in json.loads(done.stdout)["findings"]
        if each["verdict"] != "ok" and each["what"] not in HOST_FINDINGS
    ]
    word = "fails" if done.returncode else "warns" if problems else "passes"
    return Verdict(word, "; ".join(problems))


def list_unready(cluster, names) -> set[str]:
    """Return the servers whose `/readyz` returns an error, or does not respond."""
    unready = set()
    for name in names:
        url = cluster.member(name).ready_info["metrics"] + "/readyz"
        try:
            build_opener(ProxyHandler({})).open(url, timeout=4).close()
        except HTTPError as error:
            error.close()
            unready.add(name)
        except OSError:
            unready.add(name)
    return unready
