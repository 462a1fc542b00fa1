"""Eviction for a quota that is set at run time, while the tenant's groups are being counted."""

from pinfold.core import commands
from pinfold.core.ids import SLOT_BYTES, State
from tests.support.directory_harness import N1, DirectoryHarness, group_id_of, make_spec


def test_new_quota_evicts_a_chain_from_its_tail() -> None:
    world = DirectoryHarness(N1, housekeeping_items=1)
    chain = sorted("abcdefghijklmnopqrst", key=group_id_of)  # the tail is counted last
    parent = None
    for name in chain:
        world.put(name, parent=parent)
        parent = group_id_of(name)
    world.tick()  # ranks the groups, as yet without a quota
    tenant = make_spec("a").key.tenant
    world.execute(commands.SetLimits(tenant, quota_bytes=4 * SLOT_BYTES))
    while world.state.tenant_slots.get(tenant, 0) <= 4:
        world.tick()
    assert world.state.evictor.recounting is not None
    assert world.execute(commands.Create(make_spec("new"))).refusal.check == "quota"
    for _ in range(3 * len(chain)):
        world.tick()
        kept = [name for name in chain if world.is_in_state(name, State.LOCAL)]
        assert kept == chain[: len(kept)]
    assert kept == chain[:3]  # the high watermark of the quota
