"""Frameworks and mocks use `inspect` to decide whether to await a method."""

import inspect

import pytest

from pinfold.client.aio import AsyncConnection, AsyncWriter


@pytest.mark.parametrize("cls", [AsyncConnection, AsyncWriter])
def test_decorated_methods_are_coroutine_functions(cls):
    methods = [
        method
        for method in vars(cls).values()
        if inspect.iscoroutinefunction(inspect.unwrap(method))
    ]
    assert methods
    assert [method.__name__ for method in methods if not inspect.iscoroutinefunction(method)] == []
