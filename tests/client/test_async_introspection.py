"""Frameworks and mocks use `inspect` to decide whether to await a method."""

import ast
import inspect
import textwrap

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


def test_methods_shared_with_connection_do_their_io_in_the_return():
    """Another call of a coroutine method in such a body would never be awaited."""
    shared = [
        inspect.unwrap(method)
        for method in vars(AsyncConnection).values()
        if inspect.isfunction(method) and inspect.unwrap(method).__module__.endswith(".connection")
    ]
    assert len(shared) > 30
    for method in shared:
        (node,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
        calls = [
            each
            for each in ast.walk(node)
            if isinstance(each, ast.Call) and ast.unparse(each.func).startswith("self.")
        ]
        assert calls == [node.body[-1].value], method.__name__
