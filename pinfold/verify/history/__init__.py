"""Client histories: each operation with its timing and response, one JSON object per line
(`specs/history.md`).
"""

from pinfold.verify.history.format import BadHistory, History, Op, Verdict, load, parse

__all__ = ["BadHistory", "History", "Op", "Verdict", "load", "parse"]
