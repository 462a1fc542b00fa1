"""`limits`: show and change tenant limits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from pinfold.cli.calls import CliConnection
from pinfold.cli.common import RATE, SIZE, CliContext, pass_cli, to_json_value
from pinfold.core import answers, commands
from pinfold.core.limits import PRIORITIES, TenantLimits
from pinfold.processes.site_limits import (
    merge_limits,
    read_site_limits,
    write_site_limits,
)
from pinfold.settings.keys import KeyFileError
from pinfold.settings.sources import ConfigError
from pinfold.settings.units import format_rounded_size

COUNT = click.IntRange(0, 2**60)


@click.command("limits")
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
@pass_cli
def run_limits_command(cli: CliContext, /, tenant: str | None, clear: bool, **changes: Any) -> None:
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
    with CliConnection(cli) as conn:
        if is_change:
            conn.send_command(commands.SetLimits(tenant or "", **changes))
        report = conn.fetch_status()
    if is_change and not cli.cell and (folder := cli.config.settings.site.folder):
        _save_site_limits(cli, Path(folder), report)
    matching = [
        (cell, tenant_limits)
        for cell, tenant_limits in list_limits_by_cell(report)
        if not tenant or tenant_limits.tenant in (tenant, "*")
    ]
    if report.trouble:
        cli.print_progress(report.trouble)
    document = {
        "limits": [
            to_json_value(tenant_limits) | {"cell": cell} for cell, tenant_limits in matching
        ]
    }
    cli.print_result(
        document, lambda: [format_limits(*each) for each in matching] or ["no limits are set"]
    )


def _save_site_limits(cli: CliContext, folder: Path, report: answers.StatusReport) -> None:
    cells = [each.limits for each in getattr(report, "cells", {"": report}).values() if each]
    try:
        write_site_limits(folder, merge_limits(read_site_limits(folder), cells))
    except (ConfigError, KeyFileError) as error:
        cli.print_progress(f"the cells have the change, but the site's folder does not: {error}")


def list_limits_by_cell(report: answers.StatusReport) -> list[tuple[str, TenantLimits]]:
    """Return each tenant's limits with their cell's name, which is "" without cells."""
    return [
        (cell, tenant_limits)
        for cell, cell_report in getattr(report, "cells", {"": report}).items()
        if cell_report
        for tenant_limits in cell_report.limits
    ]


def format_limits(cell: str, tenant_limits: TenantLimits) -> str:
    parts = (
        tenant_limits.read_bytes_per_s
        and f"read {format_rounded_size(tenant_limits.read_bytes_per_s)}/s",
        tenant_limits.write_bytes_per_s
        and f"write {format_rounded_size(tenant_limits.write_bytes_per_s)}/s",
        tenant_limits.requests_per_s and f"{tenant_limits.requests_per_s} requests/s",
        tenant_limits.priority and f"{tenant_limits.priority} priority",
        tenant_limits.quota_bytes and f"quota {format_rounded_size(tenant_limits.quota_bytes)}",
        tenant_limits.records and f"{tenant_limits.records} records",
        cell and f"in cell {cell}",
    )
    return f"{tenant_limits.tenant:12} limits    {', '.join([part for part in parts if part])}"


COMMANDS = (run_limits_command,)
