"""Client histories: their format (`specs/history.md`), recording and linearizability checking."""

from pinfold.verify.history.format import BadHistory, History, Op, Verdict, load, parse

__all__ = ["BadHistory", "History", "Op", "Verdict", "load", "parse"]
