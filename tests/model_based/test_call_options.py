"""The call model draws every option of every public method of `Connection`, or says why not."""

import inspect
import sys
from typing import get_args, get_type_hints

from pinfold import Connection
from pinfold.verify.simulator.calls import puts, reads, steps
from pinfold.verify.simulator.calls.execution import start_callers
from pinfold.verify.simulator.config import Rng

NOT_DRAWN = {
    "takes internal commands, which the swarm draws": {"run", "batch", "explain"},
    "acts on one copy, and the model knows only keys": {"cancel_move", "drop_replica"},
    "needs several cells": {"set_cells"},
    "serves a poll, which cannot wait on virtual time": {"fileno", "ended"},
    "only injects a fault, or ends one": {"set_limits", "status", "stat"},
    "is called only while no fault is active": {"describe.timeout_ms", "close.timeout_ms"},
}
METHODS = {
    name: method
    for name, method in inspect.getmembers(Connection, inspect.isfunction)
    if not name.startswith("_")
}
ROUNDS_MAX = 60
# These steps reach some of their calls only rarely, and only if keys are cached or held.
REPEATED = [puts.store_chain, reads.ref, steps.release_hold, reads.locate, steps.transfer]
ROUND = [*REPEATED * 3, *steps.WEIGHTS]


def list_defaults(method):
    """Return the default of each parameter, including those of a put's `**options`."""
    defaults = {}
    for name, parameter in inspect.signature(method).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            (options,) = get_args(get_type_hints(method)[name])
            of_put = list_defaults(METHODS["put_cache"])
            defaults |= {option: of_put[option] for option in options.__annotations__}
        else:
            defaults[name] = parameter.default
    return defaults


def record_options(name, missing):
    """Wrap a method, so that the model's own calls remove what they set from `missing`."""
    defaults = list_defaults(METHODS[name])

    def call(*arguments, **options):
        if sys._getframe(1).f_globals["__package__"] == steps.__package__:
            for option, value in (dict(zip(defaults, arguments, strict=False)) | options).items():
                if value not in (defaults.get(option), []):
                    missing.discard(f"{name}.{option}")
        return METHODS[name](*arguments, **options)

    return call


def test_every_option_gets_a_value_besides_its_default(monkeypatch):
    offered = {f"{name}.{option}" for name in METHODS for option in list_defaults(METHODS[name])}
    excused = set().union(*NOT_DRAWN.values())
    assert excused <= offered | METHODS.keys()
    missing = {each for each in offered if excused.isdisjoint({each, each.partition(".")[0]})}
    for name in METHODS:
        monkeypatch.setattr(Connection, name, record_options(name, missing))
    monkeypatch.setattr("pinfold.verify.simulator.calls.callers.MASKING_OPTIONS", ())
    rng = Rng(0)
    for seed in range(ROUNDS_MAX):
        with start_callers(seed) as callers:
            for step in ROUND:
                if step is not steps.inject_fault:
                    steps.run_step(callers, step, rng.random_below(2**32))
        if not missing:
            break
    assert not missing
