"""Builds a node's readable copies, and the requests that seal and read them."""

from typing import Any

from pinfold.core import requests
from pinfold.core.requests import Read
from tests.support.bare_node import C1, add_copy, make_context, make_instance
from tests.support.node_harness import READER, WRITER, manifest_of

READ = Read(READER, "r", C1, (0, 1))
MEMORY = make_instance(C1)


def make_end_write_request(name: str, copy: Any = C1, token: str = "end") -> requests.EndWrite:
    return requests.EndWrite(WRITER, token, copy, manifest_of(name))


def make_readable(config=None, **fields):
    ctx = make_context(**config or {})
    add_copy(ctx, C1, **fields)
    return ctx
