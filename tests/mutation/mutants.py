"""Generate a module's mutants by applying mutation operators to every syntax tree node.

The operators are mutmut's, plus call removal and condition negation. mutmut itself mutates only
function bodies and switches between them at run time. pinfold's transition table is built at
import, so here each mutant is a complete module source. `trial.py` decides how to run it.
"""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path

import libcst as cst
from attrs import frozen
from libcst.metadata import CodeRange, MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators, operator_arg_removal, operator_string

IMPORT_TIME = ""
"""The `function` value of a mutant in code that runs when the module is imported."""


@frozen
class Mutant:
    """`module` with one change. `function` is the outermost enclosing function, as `Class.name`."""

    module: str
    function: str
    line: int
    change: str
    source: str
    key: str
    """An ID of the mutation. It stays the same if the enclosing function moves within the file."""

    @property
    def site(self) -> str:
        return f"{self.module}:{self.line}"

    @property
    def name(self) -> str:
        return f"{self.module}:{self.line} {self.function or 'module'}: {self.change}"


def rank_in_sample(mutant: Mutant, seed: int) -> bytes:
    return blake2b(f"{seed} {mutant.key}".encode()).digest()


def load_exemptions(file: Path) -> dict[tuple[str, str, str], dict[str, str]]:
    """Return the entries of a file like `accepted.toml` by `(module, function, change)`."""
    entries = tomllib.loads(file.read_text()).get("accepted", [])
    return {
        (entry["module"], entry["function"], change): entry
        for entry in entries
        for change in entry["changes"]
    }


def remove_call_statement(node: cst.Expr) -> Iterable[cst.CSTNode]:
    """Remove a call statement, and with it the call's side effects."""
    if isinstance(node.value, cst.Call):
        yield cst.Pass()


def negate_condition(test: cst.BaseExpression) -> Iterable[cst.CSTNode]:
    """Negate a condition that mutmut's operators leave alone: a name, an attribute or a call."""
    if isinstance(test, cst.Name | cst.Attribute | cst.Call):
        yield cst.UnaryOperation(cst.Not(), test)


OPERATORS = (*mutation_operators, (cst.Expr, remove_call_statement))

_LOG_METHODS = frozenset({"debug", "info", "warning", "error", "sparse"})
"""The names of logger methods."""


def is_error_text_or_log_call(node: cst.CSTNode) -> bool:
    """Return whether a syntax node is message text or a log call, neither of which is mutated."""
    if isinstance(node, cst.SimpleString):
        return " " in node.value
    if isinstance(node, cst.FormattedString):
        return any(
            isinstance(part, cst.FormattedStringText) and " " in part.value for part in node.parts
        )
    called = (
        node.value.func if isinstance(node, cst.Expr) and isinstance(node.value, cst.Call) else None
    )
    return isinstance(called, cst.Attribute) and called.attr.value in _LOG_METHODS


_SKIPPED_NODES = (
    cst.Annotation | cst.Decorator | cst.Import | cst.ImportFrom | cst.FormattedStringText
)
"""Syntax nodes that are not mutated, because they do not affect behavior or refer to other code."""


def _filter_mutations(
    operator: object, node: cst.CSTNode, changed: list[cst.CSTNode]
) -> list[cst.CSTNode]:
    """Drop the mutations that are redundant or that only make a call invalid."""
    if operator is operator_string:
        return changed[:1]  # the upper-case and lower-case variants add nothing
    if operator is operator_arg_removal:
        # Skip the removal of any positional argument but the last. It would shift the other
        # arguments, and the call would simply fail with the wrong argument count.
        assert isinstance(node, cst.Call)
        changed = [
            each
            for each in changed
            if not any(map(is_error_text_or_log_call, _find_removed_arguments(node, each)))
        ]
        argument_count = len(node.args)
        positional_count = sum(arg.keyword is None and not arg.star for arg in node.args)
        return [
            each
            for each in changed
            if isinstance(each, cst.Call)
            and (
                len(each.args) == argument_count
                or each.args[: positional_count - 1] == node.args[: positional_count - 1]
            )
        ]
    return changed


def _find_removed_arguments(call: cst.Call, changed: cst.CSTNode) -> list[cst.CSTNode]:
    """Return the argument values of `call` that are missing from `changed`."""
    kept = [arg.value for arg in changed.args] if isinstance(changed, cst.Call) else []
    return [arg.value for arg in call.args if not any(arg.value is each for each in kept)]


class _MutationCollector(cst.CSTVisitor):
    """Collects each mutation as `(function, span, node, changed node)`, in source order."""

    METADATA_DEPENDENCIES = (PositionProvider,)

    def __init__(self) -> None:
        self.mutations: list[tuple[str, CodeRange, cst.CSTNode, cst.CSTNode]] = []
        self._classes: list[str] = []
        self._function = IMPORT_TIME
        self._depth = 0

    def on_visit(self, node: cst.CSTNode) -> bool:
        if isinstance(node, _SKIPPED_NODES) or is_error_text_or_log_call(node):
            return False
        if isinstance(node, cst.ClassDef):
            self._classes.append(node.name.value)
        if isinstance(node, cst.Parameters) and self._depth == 1:
            self._mutate_defaults(node)
            return False
        if isinstance(node, cst.FunctionDef):
            self._depth += 1
            if self._depth == 1:
                self._function = ".".join([*self._classes, node.name.value])
        self._apply_operators(node)
        return True

    def on_leave(self, original_node: cst.CSTNode) -> None:
        if isinstance(original_node, cst.ClassDef):
            self._classes.pop()
        if isinstance(original_node, cst.FunctionDef):
            self._depth -= 1
            if self._depth == 0:
                self._function = IMPORT_TIME

    def _mutate_defaults(self, node: cst.Parameters) -> None:
        """Mutate default values as import-time code, because Python evaluates them at import."""
        function = self._function
        self._function = IMPORT_TIME
        self._depth += 1
        for parameter in (*node.params, *node.kwonly_params):
            if parameter.default is not None:
                parameter.default.visit(self)
        self._function = function
        self._depth -= 1

    def _apply_operators(self, node: cst.CSTNode) -> None:
        for kind, operator in OPERATORS:
            if isinstance(node, kind):
                self._add_mutations(node, _filter_mutations(operator, node, list(operator(node))))
        if isinstance(node, cst.If | cst.While):
            self._add_mutations(node.test, negate_condition(node.test))

    def _add_mutations(self, node: cst.CSTNode, changed: Iterable[cst.CSTNode]) -> None:
        for other in changed:
            self.mutations.append(
                (self._function, self.get_metadata(PositionProvider, node), node, other)
            )


def generate_mutants(module: str, source: str) -> list[Mutant]:
    """Return the distinct mutants of `source`, in source order.

    A mutant may have a syntax error, which is detected only when it is tried.
    """
    wrapper = MetadataWrapper(cst.parse_module(source), unsafe_skip_copy=True)
    collector = _MutationCollector()
    wrapper.visit(collector)
    seen = {source}
    occurrences: Counter[str] = Counter()
    lines = source.splitlines(keepends=True)
    mutants: list[Mutant] = []
    for function, span, node, changed in collector.mutations:
        text, change = _apply_mutation(wrapper.module, lines, span, node, changed)
        if text in seen:
            continue
        seen.add(text)
        identity = f"{module} {function} {change}"
        occurrences[identity] += 1
        key = blake2b(f"{identity} {occurrences[identity]}".encode(), digest_size=8).hexdigest()
        mutants.append(Mutant(module, function, span.start.line, change, text, key))
    return mutants


def _apply_mutation(
    module: cst.Module, lines: list[str], span: CodeRange, node: cst.CSTNode, changed: cst.CSTNode
) -> tuple[str, str]:
    """Return the source with `node` replaced by `changed`, and a one-line summary of the change."""
    if isinstance(node, cst.BaseCompoundStatement):  # the span omits the node's indentation
        mutated = module.deep_replace(node, changed)
        assert isinstance(mutated, cst.Module)
        return mutated.code, f"a case left out of line {span.start.line}"
    first, last = span.start.line - 1, span.end.line - 1
    before = "".join(lines[first : last + 1])
    after = (
        lines[first][: span.start.column]
        + module.code_for_node(changed)
        + lines[last][span.end.column :]
    )
    text = "".join(lines[:first]) + after + "".join(lines[last + 1 :])
    return text, f"{' '.join(before.split())}  =>  {' '.join(after.split())}"
