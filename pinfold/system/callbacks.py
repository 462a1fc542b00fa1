"""Defaults for optional callbacks. Each ignores its arguments."""

from __future__ import annotations


def do_nothing(*_: object) -> None:
    pass


def return_false(*_: object) -> bool:
    return False


def return_zero(*_: object) -> int:
    return 0


def return_no_items(*_: object) -> tuple[()]:
    return ()
