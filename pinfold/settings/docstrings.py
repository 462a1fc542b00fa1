"""Read the docstrings of class fields, which Python does not keep at run time."""

from __future__ import annotations

import ast
import inspect
from functools import cache
from itertools import pairwise


@cache
def read_field_docstrings(cls: type) -> dict[str, str]:
    """Return the docstring of each field or enum member that has one, as a single line.

    The result is empty if the source code is unavailable.
    """
    try:
        (definition,) = ast.parse(inspect.getsource(cls)).body
    except OSError:
        return {}
    docs = {}
    for pair in pairwise(ast.iter_child_nodes(definition)):
        match pair:
            case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]), ast.Expr(
                ast.Constant(str(text))
            ):
                docs[name] = " ".join(text.split())
    return docs
