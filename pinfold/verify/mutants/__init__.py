"""Mutants: deliberate bugs that show that the checks are not vacuous."""

from pinfold.verify.mutants.registry import MUTANTS, planted

__all__ = ["MUTANTS", "planted"]
