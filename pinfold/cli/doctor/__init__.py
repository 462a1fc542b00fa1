"""`pinfold doctor`, which diagnoses the host, settings and cluster.

Each subject has a module. Its `probe_` functions do the I/O and return immutable results, and its
`judge_` functions are pure and turn those into one-line findings. `survey` chooses what to probe.

Probes change nothing: they open stores read-only, bind ports only briefly, and send only status
queries. In a bucket, they write and delete an empty object.
"""

from pinfold.cli.doctor.command import COMMANDS, run_diagnostics, run_doctor_command
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding

__all__ = ["COMMANDS", "FAIL", "OK", "WARN", "Finding", "run_diagnostics", "run_doctor_command"]
