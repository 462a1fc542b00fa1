"""The calls that store keys, with drawn options."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

from pinfold.client.device import choose_checksum
from pinfold.client.writer import Writer
from pinfold.core.ids import GroupId, Key, Tier, group_id
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import CLIENTS, Callers, list_places, strip_cell
from pinfold.verify.simulator.calls.model import Fault, Put, Value
from pinfold.verify.simulator.calls.prompts import (
    NODES,
    STORE,
    draw_key,
    draw_keys,
    draw_prompt,
    format_key,
    list_sizes,
    make_content,
)
from pinfold.verify.simulator.config import Rng

DAY_MS: Final = 86_400_000
REQUESTS: Final = ("", "r1", "r2")
Choices = dict[str, tuple[Any, ...]]
WRITER_OPTIONS: Final[Choices] = {
    "node": ("", *NODES),
    "tier": (*[Tier.DRAM] * 4, Tier.SSD, Tier.HBM),
    "request": REQUESTS,
    "keep_pin": (False, False, False, True),
}
COMMON_OPTIONS: Final[Choices] = {
    **WRITER_OPTIONS,
    "priority": (0, 1, 2),
    "recompute_cost": (0, 5, 7),
    "ttl_ms": (0, DAY_MS, 2 * DAY_MS),
    "copies": (*[1] * 8, *[2] * 6, 3, len(NODES) + 1),
}
BATCH_OPTIONS: Final[Choices] = {**COMMON_OPTIONS, "run": (1, 2, 3, 4, 32, 32, 32)}
SINGLE_OPTIONS: Final[Choices] = {
    **COMMON_OPTIONS,
    "sequence": ("", "s1", "s2"),
    "checksum": (*[""] * 7, "crc32"),
}


def draw_options(callers: Callers, rng: Rng, choices: Choices) -> dict[str, Any]:
    options = {name: callers.draw(rng, name, values) for name, values in choices.items()}
    if "run" in options and not callers.has_runs:
        options["run"] = 1
    return options | {"timeout_ms": callers.draw_timeout(rng)}


def draw_put(callers: Callers, rng: Rng, client: str, key: Key, options: dict[str, Any]) -> Put:
    content = make_content(key, version=int(rng.one_in(12)))
    checksum = options.get("checksum") or choose_checksum(None, GroupId(b""), Tier.DRAM)
    put = Put(client, key, Value(content, checksum), options)
    callers.model.expect_put(put)
    return put


def _draw_block_ids(rng: Rng, key: Key) -> tuple[str, ...]:
    names = tuple(f"{key.prefix}.{block}" for block in range(key.blocks))
    return names if rng.one_in(10) else ()


def _lend_blocks(put: Put) -> list[bytearray]:
    return list(map(bytearray, put.value.content))


def _reuse_blocks(blocks: list[bytearray], *_: object) -> None:
    """Overwrite the buffers of a call that has ended, as its caller may."""
    for block in blocks:
        block[:] = bytes(len(block))


def check_puts(callers: Callers, puts: Sequence[Put]) -> None:
    callers.touch(put.key for put in puts)
    callers.model.on_puts(puts)
    for put in puts:
        if put.has_succeeded:
            require(put.result.group == group_id(put.key), "CALL-1", "a result names another key")
            if callers.model.is_reliable:
                _check_placement(callers, put)


def _check_placement(callers: Callers, put: Put) -> None:
    """CALL-1: when a put returns, its copies are readable, on the preferred node and tier."""
    name = format_key(put.key)
    options = put.options
    described = callers.auditor.describe(put.key)
    places = list_places(described)
    copies = options.get("copies", 1)
    if len(places) < copies:  # `describe` may show a head that is still being copied
        places = callers.list_all_places(put.key)
    has_enough = len(places) >= copies or STORE in places
    require(has_enough, "CALL-1", f"{name} has {len(places)} of {copies} copies")
    if put.result.created and not callers.model.faults:
        written = [copy for copy in described.copies if copy.copy == put.result.copy]
        require(written, "CALL-1", f"{name} lacks the copy that its put returned")
        node = strip_cell(written[0].node)
        require(options["node"] in ("", node), "CALL-1", f"{name} is on another node")
        # A read promotes a copy, and a transfer to a further copy is a read.
        if len(places) == 1 and callers.cluster.is_virtual:
            require(written[0].tier is options["tier"], "CALL-1", f"{name} is in another tier")
        if options["tier"] is Tier.HBM:
            require(len(described.spec.chunks) == 1, "CALL-1", f"{name} is in a run in HBM")


def _check_batch(callers: Callers, puts: list[Put], results: list[Any]) -> None:
    require(len(results) == len(puts), "CALL-1", "a batch lacks a result for each item")
    for put, result in zip(puts, results, strict=True):
        put.result = result
    check_puts(callers, puts)


def _check_run_is_formed(callers: Callers, first: Put, second: Put) -> None:
    """CALL-1: with `run`, the first two chunks of a call are stored together if they can be."""
    are_new = all(put.has_succeeded and put.result.created for put in (first, second))
    are_alike = list_sizes(first.key) == list_sizes(second.key)
    is_wanted = first.options["run"] > 1 and first.options["tier"] is not Tier.HBM
    if are_new and are_alike and is_wanted and not callers.model.faults:
        require(first.result.copy == second.result.copy, "CALL-1", "chunks do not form a run")


def store_chain(callers: Callers, rng: Rng, client: str) -> None:
    store_prompt(callers, rng, client, draw_prompt(rng), start=rng.mostly(0, 1, 2))


def store_prompt(callers: Callers, rng: Rng, client: str, chain: list[Key], start: int) -> None:
    options = draw_options(callers, rng, BATCH_OPTIONS)
    puts = [
        draw_put(callers, rng, client, key, options | {"parent": parent})
        for parent, key in zip([None, *chain], chain, strict=False)
    ][start : rng.mostly(None, -1)]
    chunks = list(map(_lend_blocks, puts))
    results = callers.call(client, "store_chain", chain, chunks, start=start, **options)
    for blocks in chunks:
        _reuse_blocks(blocks)
    _check_batch(callers, puts, results)
    for first, second in pairwise(puts[:2]):
        _check_run_is_formed(callers, first, second)


def put_many(callers: Callers, rng: Rng, client: str) -> None:
    """Put unrelated keys, or the links of two prompts, which may interleave and repeat."""
    options = draw_options(callers, rng, BATCH_OPTIONS)
    if rng.one_in(3):
        parents = None
        puts = [draw_put(callers, rng, client, key, options) for key in draw_keys(rng)]
    else:
        links = [*pairwise(draw_prompt(rng)), *pairwise(draw_prompt(rng))]
        if rng.flip_coin():
            links.sort(key=lambda _: rng.random_below(3))
        parents = [parent for parent, _ in links]
        puts = [
            draw_put(callers, rng, client, key, options | {"parent": each}) for each, key in links
        ]
    groups = [(put.key, _lend_blocks(put)) for put in puts]
    results = callers.call(client, "put_many", groups, parents=parents, **options)
    _check_batch(callers, puts, results)


def put_cache(callers: Callers, rng: Rng, client: str) -> None:
    parent, key = rng.pick(list(pairwise(draw_prompt(rng))))
    options = draw_options(callers, rng, SINGLE_OPTIONS)
    options |= {"parent": rng.pick((parent, None)), "block_ids": _draw_block_ids(rng, key)}
    put = draw_put(callers, rng, client, key, options)
    put.result = callers.call(client, "put_cache", key, _lend_blocks(put), **options)
    check_puts(callers, [put])


def _draw_varied_puts(callers: Callers, rng: Rng, client: str, chain: list[Key]) -> list[Put]:
    """Return puts whose neighbors differ in at most one option, so that it alone parts them."""
    choices = SINGLE_OPTIONS | BATCH_OPTIONS
    options = draw_options(callers, rng, choices)
    puts = []
    for parent, key in zip([None, *chain], chain, strict=False):
        changed = rng.pick(list(options))
        options[changed] = draw_options(callers, rng, choices)[changed]
        own = {"parent": parent, "block_ids": _draw_block_ids(rng, key)}
        puts.append(draw_put(callers, rng, client, key, options | own))
    return puts


def submit_puts(callers: Callers, rng: Rng, client: str) -> None:
    """Start a prompt's puts together, perhaps against another client's, and perhaps cancel some."""
    chain = draw_prompt(rng)
    puts = _draw_varied_puts(callers, rng, client, chain)
    if rng.one_in(4):
        puts += _draw_varied_puts(callers, rng, rng.pick(CLIENTS), chain)
    had_faults = bool(callers.model.faults)
    calls = []
    with callers.cluster.together():
        for put in puts:
            blocks = _lend_blocks(put)
            call = callers.submit(put.client, "submit_put", put.key, blocks, **put.options)
            call.future.add_done_callback(partial(_reuse_blocks, blocks))
            calls.append(call)
        for _ in range(rng.pick((0, 0, 0, 1, 4))):
            callers.model.faults.append(Fault.DELAY)  # the other puts of its run start again
            callers.cluster.cancel(rng, rng.pick(calls).future)
    for put, call in zip(puts, calls, strict=True):
        put.result = callers.wait_for_result(call)
    check_puts(callers, puts)
    if not had_faults:
        callers.check_no_write_is_left()


def write_in_layers(callers: Callers, rng: Rng, client: str) -> None:
    """Open one or two streaming writes of a key. The last may be left without a seal."""
    key = draw_key(rng)
    puts = [
        draw_put(callers, rng, each, key, draw_options(callers, rng, WRITER_OPTIONS))
        for each in [client, rng.pick(CLIENTS)][: rng.pick((1, 2))]
    ]
    if callers.model.faults:
        callers.model.faults.append(Fault.ERRORS)  # a write may expire between its calls
    sizes = list_sizes(key)
    order = sorted(range(key.blocks), key=lambda _: rng.random_below(9))
    unsealed = rng.mostly(None, puts[-1])
    writers = [callers.call(put.client, "begin", key, sizes, **put.options) for put in puts]
    for put, writer in zip(puts, writers, strict=True):
        if isinstance(writer, CallFailed):
            put.result = writer
            continue
        with writer:
            started = callers.cluster.now
            for index in order:
                writer.write(index, put.value.content[index])
            if put is not unsealed:
                put.result = _seal(writer)
            callers.check_standstill(put.result, callers.cluster.now - started)
    callers.model.look_up(key)  # so that the audit shows that an unsealed write has left nothing
    check_puts(callers, [put for put in puts if put is not unsealed])
    if not callers.model.faults:
        callers.check_no_write_is_left()


def _seal(writer: Writer) -> Any:
    try:
        return writer.seal()
    except CallFailed as failure:
        return failure
