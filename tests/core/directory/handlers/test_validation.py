"""Every string that the directory would store has a length limit."""

import pytest
from attrs import evolve

from pinfold.core import commands as commands
from pinfold.core.ids import Layout, group_id
from tests.support.directory_harness import CLIENT, DirectoryHarness, group_id_of, make_spec

LONG = "x" * 8_193
SPEC = make_spec("B")
KEYS = [
    evolve(SPEC.key, layout=layout)
    for layout in (Layout(LONG), Layout(order=LONG), Layout(shape=(1,) * len(LONG)))
]


@pytest.mark.parametrize(
    "body",
    [
        *[
            commands.Create(evolve(SPEC, key=key, group=group_id(key)))
            for key in (*KEYS, evolve(SPEC.key, root=LONG))
        ],
        *[
            commands.Create(evolve(SPEC, **more))
            for more in ({"sequence": LONG}, {"checksum": LONG}, {"block_ids": (LONG,)})
        ],
        *[commands.Create(SPEC, **{name: LONG}) for name in ("node", "request", "promise", "host")],
        commands.Pin(group_id_of("A"), request=LONG),
        commands.Ref(group_id_of("A"), LONG),
        commands.Move(group_id_of("A"), LONG),
        commands.Drain(LONG),
    ],
)
def test_long_text_is_refused_and_not_stored(body):
    world = DirectoryHarness()
    world.put("A")
    world.expect_refusal(body, "TooLarge")
    assert LONG not in repr(world.store.load())


def test_long_text_in_query_is_refused():
    for query in (
        commands.Await(CLIENT, LONG, "gone", group_id_of("A")),
        commands.ListGroups(CLIENT, "q", tenant=LONG),
    ):
        assert DirectoryHarness().send_request(query).refusal.reason == "TooLarge"
