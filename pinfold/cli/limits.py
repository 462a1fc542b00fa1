"""`limits`: show and change tenant limits."""

from __future__ import annotations

from typing import Any

import click
from attrs import asdict

from pinfold.cli.calls import Caller
from pinfold.cli.common import RATE, SIZE, Given, pass_given, shared
from pinfold.core import answers, commands
from pinfold.core.limits import PRIORITIES, TenantLimits
from pinfold.settings.units import about_size

COUNT = click.IntRange(0, 2**60)


@click.command()
@click.argument("tenant", required=False)
@click.option("--read", "read_bytes_per_s", type=RATE, help="Read bandwidth, such as 1GiB/s.")
@click.option("--write", "write_bytes_per_s", type=RATE, help="Write bandwidth.")
@click.option("--requests", "requests_per_s", type=COUNT, metavar="N", help="Requests per second.")
@click.option(
    "--priority", type=click.Choice(PRIORITIES, case_sensitive=False), help="I/O priority on nodes."
)
@click.option(
    "--quota",
    "quota_bytes",
    type=SIZE,
    help="Capacity, including replicas. Overrides directory.quotas.",
)
@click.option(
    "--records",
    type=COUNT,
    metavar="N",
    help="Groups plus replicas.  [default: in proportion to the quota]",
)
@click.option("--clear", is_flag=True, help="Remove the limits that are not given.")
@shared
@pass_given
def limits(given: Given, /, tenant: str | None, clear: bool, **changes: Any) -> None:
    """Show or change tenant limits.

    Changes are durable and need no restart. 0 removes a limit. The tenant `*` holds the defaults
    for each tenant.
    """
    if clear:
        changes = {
            name: value or getattr(TenantLimits(""), name) for name, value in changes.items()
        }
    is_change = any(value is not None for value in changes.values())
    if is_change and not tenant:
        raise click.UsageError("no tenant given: pass its name, or '*' for the defaults")
    with Caller(given) as caller:
        if is_change:
            caller.do(commands.SetLimits(tenant or "", **changes))
        report = caller.ask(commands.Status(caller.config.client, ""))
    found = [
        (cell, own) for cell, own in by_cell(report) if not tenant or own.tenant in (tenant, "*")
    ]
    if report.trouble:
        given.say_aside(report.trouble)
    document = {"limits": [asdict(own) | {"cell": cell} for cell, own in found]}
    given.data(document, lambda: [limits_line(*each) for each in found] or ["no limits are set"])


def by_cell(report: answers.StatusReport) -> list[tuple[str, TenantLimits]]:
    """Return each tenant's limits with their cell's name, which is "" without cells."""
    return [
        (cell, own)
        for cell, each in getattr(report, "cells", {"": report}).items()
        if each
        for own in each.limits
    ]


def limits_line(cell: str, own: TenantLimits) -> str:
    parts = (
        own.read_bytes_per_s and f"read {about_size(own.read_bytes_per_s)}/s",
        own.write_bytes_per_s and f"write {about_size(own.write_bytes_per_s)}/s",
        own.requests_per_s and f"{own.requests_per_s} requests/s",
        own.priority and f"{own.priority} priority",
        own.quota_bytes and f"quota {about_size(own.quota_bytes)}",
        own.records and f"{own.records} records",
        cell and f"in cell {cell}",
    )
    return f"{own.tenant:12} limits    {', '.join([part for part in parts if part])}"


COMMANDS = (limits,)
