"""Reads the source of a user's module: its unused variables, and its code under `__main__`."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

_NO_PROPERTIES: Final = ("initial", "successors", "max_states")
_INVARIANTS_POSITION: Final = 2
_DEFINITIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_CONVERSIONS: Final = ("list", "tuple", "dict", "enumerate", "zip")
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class CheckCall(NamedTuple):
    """A call of `check_machine`."""

    line: int
    arguments: list[tuple[str, ast.expr]]
    """Each single property or option that it passes, after its argument's name, or "" for `**`."""


class MachineSource:
    """The syntax tree of a module, divided into what an import runs and what a program adds."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        guards = [each for each in ast.walk(tree) if isinstance(each, ast.If) and _is_guard(each)]
        guarded = _walk(statement for guard in guards for statement in guard.body)
        self._functions = {
            each.name: each for each in tree.body if isinstance(each, ast.FunctionDef)
        }
        program = _walk(each for each in tree.body if not isinstance(each, _DEFINITIONS))
        self._program = _add_called_functions(program, self._functions)
        self._check_names = {"check_machine"} | {
            each.asname
            for each in ast.walk(tree)
            if isinstance(each, ast.alias) and each.name == "check_machine" and each.asname
        }
        # The variables of these are gone once the module has loaded, like those under `__main__`.
        local_scopes = [each for each in program if self._has_check_in_own_scope(each)]
        # A loop's variables keep only their last values.
        loops = _walk(each for each in program if self._is_loop_of_checks(each))
        self._main = _add_called_functions([*guarded, *local_scopes, *loops], self._functions)
        checks = _walk(each for each in ast.walk(tree) if self._is_check(each))
        skipped = {*guarded, *checks}
        self._loaded = [each for each in ast.walk(tree) if each not in skipped]

    def list_unread_variables(self) -> list[str]:
        """Return the names that the module binds, and reads at most to pass to `check_machine`."""
        # `eventually.append(f)` builds the value, and does not use it.
        receivers = {
            each.value.func.value
            for each in self._loaded
            if isinstance(each, ast.Expr)
            and isinstance(each.value, ast.Call)
            and isinstance(each.value.func, ast.Attribute)
        }
        receivers |= {
            each.value
            for each in self._loaded
            if isinstance(each, ast.Subscript) and isinstance(each.ctx, ast.Store)
        }
        read = {
            each.id
            for each in self._loaded
            if isinstance(each, ast.Name)
            and isinstance(each.ctx, ast.Load)
            and each not in receivers
        }
        bound = dict.fromkeys(map(_get_bound_name, self._loaded))
        return [name for name in bound if name and name not in read]

    def list_program_calls(self) -> list[CheckCall]:
        """Return the calls that run if the module is the program."""
        return [
            CheckCall(each.lineno, list(self._iter_arguments(each)))
            for each in self._program
            if isinstance(each, ast.Call) and self._is_check(each)
        ]

    def is_evaluated_at_load(self, expression: ast.expr) -> bool:
        """Return whether the same text, such as a lambda, also stands outside `__main__`."""
        text = ast.dump(expression)
        return any(
            each is not expression and type(each) is type(expression) and ast.dump(each) == text
            for each in self._loaded
            if not isinstance(each, ast.Name)
        )

    def _is_check(self, node: ast.AST) -> bool:
        if not isinstance(node, ast.Call):
            return False
        return ast.unparse(node.func).rpartition(".")[2] in self._check_names

    def _has_check_in_own_scope(self, node: ast.AST) -> bool:
        """Return whether a comprehension, or the function that a node calls, has a check."""
        match node:
            case ast.Call(ast.Name(name)) if name in self._functions:
                return any(map(self._is_check, ast.walk(self._functions[name])))
        return isinstance(node, _COMPREHENSIONS) and any(map(self._is_check, ast.walk(node)))

    def _is_loop_of_checks(self, node: ast.AST) -> bool:
        return isinstance(node, ast.For) and any(
            self._is_check(each) or self._has_check_in_own_scope(each) for each in ast.walk(node)
        )

    def _iter_arguments(self, call: ast.Call) -> Iterator[tuple[str, ast.expr]]:
        for expression in call.args[_INVARIANTS_POSITION:]:
            yield from self._split("invariants", expression, ())
        for keyword in call.keywords:
            yield from self._split(keyword.arg or "", keyword.value, ())

    def _split(
        self, argument: str, expression: ast.expr, resolved: tuple[str, ...]
    ) -> Iterator[tuple[str, ast.expr]]:
        """Yield the elements of an argument. `resolved` names the variables that led to it."""
        if argument in _NO_PROPERTIES:
            return
        if isinstance(expression, ast.Name):
            if expression.id in resolved:  # as in `invariants = invariants + [f]`
                yield argument, expression
                return
            resolved = (*resolved, expression.id)
        parts = self._list_parts(argument, expression)
        if parts is None:
            yield argument, expression
        for name, part in parts or ():
            yield from self._split(name, part, resolved)

    def _list_parts(self, argument: str, expression: ast.expr) -> list[tuple[str, ast.expr]] | None:
        """Return the expressions that make up another, or None if it cannot be divided."""
        match expression:
            case ast.List(elts) | ast.Tuple(elts) | ast.Set(elts) if argument != "initial_states":
                return [(argument, each) for each in elts]
            case (
                ast.Starred(value)
                | ast.Subscript(value)
                | ast.Call(ast.Attribute(value, "copy"), [])
                | ast.Call(ast.Attribute(value, "get"))
            ):
                return [(argument, value)]
            case ast.BinOp(left, _, right):
                return [(argument, left), (argument, right)]
            case ast.Dict(keys, values) if not argument:
                names = [str(key.value) if isinstance(key, ast.Constant) else "" for key in keys]
                return list(zip(names, values, strict=True))
            case ast.Call(ast.Name(function), args, keywords) if function in _CONVERSIONS:
                named = [(each.arg or "", each.value) for each in keywords]
                return [*((argument, each) for each in args), *named]
            case ast.Name(name) if not argument and (owner := self._find_kwargs_owner(expression)):
                return self._list_extra_keywords(owner, name)
            case ast.Name(name):
                return [(argument, each) for each in self._list_main_values(name)] or None
        return None

    def _find_kwargs_owner(self, variable: ast.Name) -> ast.FunctionDef | None:
        """Return the function around a variable, if that is its `**` parameter."""
        for function in self._functions.values():
            parameter = function.args.kwarg
            if parameter and parameter.arg == variable.id and variable in ast.walk(function):
                return function
        return None

    def _list_extra_keywords(
        self, function: ast.FunctionDef, parameter: str
    ) -> list[tuple[str, ast.expr]]:
        """Return what the program passes to, or puts into, a function's `**` parameter."""
        extra = [("", each) for each in self._list_main_values(parameter)]
        named = {each.arg for each in (*function.args.args, *function.args.kwonlyargs)}
        for node in self._program:
            if isinstance(node, ast.Call) and ast.unparse(node.func) == function.name:
                keywords = [each for each in node.keywords if each.arg not in named]
                extra += [(each.arg or "", each.value) for each in keywords]
        return extra

    def _list_main_values(self, name: str) -> list[ast.expr]:
        """Return what the code under `__main__` puts into a variable or a parameter."""
        return [
            value
            for node in self._main
            for target, value in self._list_bindings(node)
            if target == name
        ]

    def _list_bindings(self, node: ast.AST) -> list[tuple[str, ast.expr]]:
        match node:
            case (
                ast.Assign([ast.Name(target)], value)
                | ast.AnnAssign(ast.Name(target), _, ast.expr() as value)
                | ast.AugAssign(ast.Name(target), _, value)
                | ast.Call(ast.Attribute(ast.Name(target), "append" | "extend" | "update"), [value])
            ):
                return [(target, value)]
            case ast.Assign([ast.Subscript(ast.Name(target), key)], value):
                return [(target, ast.Dict([key], [value]))]
            case ast.For():
                return _bind_loop_variables(node)
            case ast.Call(ast.Name(function)) if function in self._functions:
                return _bind_parameters(self._functions[function].args, node)
        if isinstance(node, _COMPREHENSIONS) and self._has_check_in_own_scope(node):
            return [pair for loop in node.generators for pair in _bind_loop_variables(loop)]
        return []


def _bind_loop_variables(loop: ast.For | ast.comprehension) -> list[tuple[str, ast.expr]]:
    return [(each.id, loop.iter) for each in ast.walk(loop.target) if isinstance(each, ast.Name)]


def _bind_parameters(signature: ast.arguments, call: ast.Call) -> list[tuple[str, ast.expr]]:
    """Return the value that a call gives each parameter, or else its default."""
    positional = [each.arg for each in (*signature.posonlyargs, *signature.args)]
    values = dict(zip(reversed(positional), reversed(signature.defaults), strict=False))
    for parameter, default in zip(signature.kwonlyargs, signature.kw_defaults, strict=True):
        if default is not None:
            values[parameter.arg] = default
    values.update(zip(positional, call.args, strict=False))
    values.update({each.arg: each.value for each in call.keywords if each.arg})
    return list(values.items())


def _is_guard(statement: ast.If) -> bool:
    return any(
        ast.unparse(each) in ("__name__ == '__main__'", "'__main__' == __name__")
        for each in ast.walk(statement.test)
    )


def _walk(roots: Iterable[ast.AST]) -> list[ast.AST]:
    return [node for root in roots for node in ast.walk(root)]


def _add_called_functions(
    nodes: list[ast.AST], functions: dict[str, ast.FunctionDef]
) -> list[ast.AST]:
    """Return `nodes`, and those of each function that they call, also indirectly."""
    uncalled = dict(functions)
    reached = list(nodes)
    for node in reached:
        match node:
            case ast.Call(ast.Name(name)) if name in uncalled:
                reached += ast.walk(uncalled.pop(name))
    return reached


def _get_bound_name(node: ast.AST) -> str:
    match node:
        case ast.Name(name, ast.Store()) | ast.FunctionDef(name):
            return name
        case ast.alias(name, alias):
            return alias or name
    return ""
