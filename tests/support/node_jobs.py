"""Builds a node's copy jobs and their orders."""

from attrs import evolve

from pinfold.core import orders
from pinfold.core.effects import Send
from pinfold.core.ids import Peer
from pinfold.core.node.state import CopyJob
from pinfold.core.requests import Read
from tests.support.bare_node import C1, C2, MANIFEST, NOW, SPEC, add_reservation, make_instance
from tests.support.node_harness import C9, NODE2, STORE, make_fetch

FETCH = make_fetch("g", C1)
SPILL = orders.Spill(C2, SPEC, MANIFEST, C1, STORE, 5_000)
MEMORY = make_instance(C1)


def make_request(*blocks, number=1):
    return Send(NODE2, Read("node/n1", f"b1/fetch/{number}", C9, blocks, patient=True))


def add_job(ctx, copy, source=NODE2, **fields):
    add_reservation(ctx, copy, writer=Peer(""))
    job = CopyJob(copy, MANIFEST, NOW + 5_000, C9, source, f"b1/fetch/{copy.revision}")
    ctx.state.jobs[copy] = evolve(job, **fields)
    ctx.state.fetch_tokens[job.token] = copy
