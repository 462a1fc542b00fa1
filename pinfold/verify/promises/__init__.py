"""Stateless checks of the documented promises on one step (`specs/invariants.md`)."""

from pinfold.verify.promises.directory import check_directory_step

__all__ = ["check_directory_step"]
