"""`pinfold doctor`, which diagnoses the host, settings and cluster."""

from pinfold.cli.doctor.command import COMMANDS, run_diagnostics, run_doctor_command

__all__ = ["COMMANDS", "run_diagnostics", "run_doctor_command"]
