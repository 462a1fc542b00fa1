"""Every string that the directory would store has a length limit."""

import pytest
from attrs import evolve

from pinfold.core import commands as c
from pinfold.core.ids import Layout, group_id
from tests.support.directory_harness import CLIENT, World, id_of, spec_of

LONG, SPEC = "x" * 8_193, spec_of("B")
KEYS = [
    evolve(SPEC.key, layout=layout)
    for layout in (Layout(LONG), Layout(order=LONG), Layout(shape=(1,) * len(LONG)))
]


@pytest.mark.parametrize(
    "body",
    [
        *[
            c.Create(evolve(SPEC, key=key, group=group_id(key)))
            for key in (*KEYS, evolve(SPEC.key, root=LONG))
        ],
        *[
            c.Create(evolve(SPEC, **more))
            for more in ({"sequence": LONG}, {"checksum": LONG}, {"block_ids": (LONG,)})
        ],
        *[c.Create(SPEC, **{name: LONG}) for name in ("node", "request", "promise", "host")],
        c.Pin(id_of("A"), request=LONG),
        c.Ref(id_of("A"), LONG),
        c.Move(id_of("A"), LONG),
        c.Drain(LONG),
    ],
)
def test_long_text_is_refused_and_not_stored(body):
    world = World()
    world.put("A")
    world.refused(body, "TooLarge")
    assert LONG not in repr(world.store.load())


def test_long_text_in_a_query_is_refused():
    for query in (
        c.Await(CLIENT, LONG, "gone", id_of("A")),
        c.ListGroups(CLIENT, "q", tenant=LONG),
    ):
        assert World().ask(query).refusal.reason == "TooLarge"
