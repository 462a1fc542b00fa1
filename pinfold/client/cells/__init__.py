"""One connection over several independent clusters. See `docs/operations/cells.md`.

`CellLoop` replaces a connection's `Loop`, and has one ordinary `Loop` per cell. It runs each
operation as a plan (`plans.py`).
"""
