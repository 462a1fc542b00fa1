"""Client histories: their format (`specs/history.md`), recording and linearizability checking."""

from pinfold.verify.history.format import (
    BadHistory,
    History,
    HistoryVerdict,
    Op,
    load_history,
    parse_history,
)

__all__ = ["BadHistory", "History", "HistoryVerdict", "Op", "load_history", "parse_history"]
