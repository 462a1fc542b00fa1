"""The command `pinfold doctor`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from pinfold.cli.common import CliContext, pass_cli
from pinfold.cli.doctor.findings import FAIL, Finding
from pinfold.cli.doctor.host import judge_configured_host, judge_host, probe_host
from pinfold.cli.doctor.roles import infer_host_roles
from pinfold.cli.doctor.survey import judge_survey, take_survey
from pinfold.settings.sources import Config, ConfigError

TIMEOUT_MS: Final = 5_000
"""How long a probe waits without --timeout. It outlasts the stalls of a busy host."""
CLOSED_PORT_TIMEOUT_MS: Final = 1_000


def run_diagnostics(
    load_config: Callable[[], Config],
    timeout_ms: int,
    backups: Path | None = None,
    load_cell: Callable[[str], Config] | None = None,
) -> list[Finding]:
    """Run all checks in dependency order, and return their findings.

    `backups` is the folder of the backups; None means next to the metadata folder. `load_cell`
    returns one cell's configuration.
    """
    host = probe_host()
    try:
        config = load_config()
    except ConfigError as error:
        return [*judge_host(host), Finding("config", FAIL, str(error))]
    roles = infer_host_roles(config)
    findings = judge_configured_host(host, config, roles)
    if any(finding.verdict == FAIL for finding in findings):
        return findings  # the other probes need the libraries and the clock
    survey = take_survey(config, roles, timeout_ms, backups, load_cell)
    return findings + judge_survey(survey, config, roles)


def _choose_timeout_ms(cli: CliContext) -> int:
    from pinfold.processes.probe import describe_connect_failure

    if "client.timeout" in cli.config.explicit_values:
        return int(cli.config.explicit_values["client.timeout"])
    cells = cli.list_cells() or {"": cli.config.settings.client.endpoints}
    addresses = [address for cell in cells.values() for address in cell]
    # The port of a stalled directory is open. Do not keep a user waiting who has not started one.
    return CLOSED_PORT_TIMEOUT_MS if all(map(describe_connect_failure, addresses)) else TIMEOUT_MS


@click.command("doctor")
@click.option(
    "--backups",
    type=click.Path(path_type=Path),
    help="Folder of backups.  [default: next to directory.data]",
)
@pass_cli
def run_doctor_command(cli: CliContext, backups: Path | None) -> int:
    """Diagnose the host, configuration and cluster.

    Prints one line per check. Exits with 1 if any check fails.
    """
    timeout_ms = TIMEOUT_MS
    # `run_diagnostics` reports invalid settings and cell lists, and missing libraries.
    with suppress(ConfigError, ImportError):
        timeout_ms = _choose_timeout_ms(cli)
    findings = run_diagnostics(lambda: cli.config, timeout_ms, backups, cli.load_config)
    failed = sum(1 for finding in findings if finding.verdict == FAIL)
    cli.print_result(
        {"failed": failed, "findings": findings},
        lambda: [
            f"{finding.verdict:4}  {finding.what:14}  {finding.sentence}" for finding in findings
        ],
    )
    return 1 if failed else 0


COMMANDS = (run_doctor_command,)
