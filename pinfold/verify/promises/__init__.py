"""Checks of the documented promises on one step (`specs/invariants.md`)."""

from pinfold.verify.promises.directory import check_directory_step, check_dry_run, observe
from pinfold.verify.promises.node import check_node_protocol
from pinfold.verify.promises.peers import check_client_step, check_node_step
from pinfold.verify.promises.step import check_record_types

__all__ = [
    "check_client_step",
    "check_directory_step",
    "check_dry_run",
    "check_node_protocol",
    "check_node_step",
    "check_record_types",
    "observe",
]
