"""Pins that are never released."""

from pinfold.core import commands as commands
from pinfold.core.answers import EvictAccepted, PrefixPinned, Released, RequestReleased
from pinfold.core.commands import Spec
from pinfold.core.ids import HoldId, Key, group_id
from tests.cases.helpers import expire_session
from tests.support.directory_harness import BLOCK, CLIENT, LAYOUT, DirectoryHarness, group_id_of

PREFIX_GROUPS = ("G1", "G2", "G3", "G4")


def pin_prefix_and_use_half_of_its_groups() -> tuple[DirectoryHarness, PrefixPinned]:
    """Pin four groups with one prefix lookup for request L1, then use only the last two."""
    world = DirectoryHarness()
    for name in PREFIX_GROUPS:
        world.put(name)
    pinned = world.execute(
        commands.PinPrefix(tuple(group_id_of(name) for name in PREFIX_GROUPS), "L1")
    )
    assert isinstance(pinned, PrefixPinned)
    assert len(pinned.holds) == 4
    for group in ("G3", "G4"):
        world.send_request(commands.Locate(CLIENT, "use", (group_id_of(group),)))
    return world, pinned


def test_c01_release_request_also_releases_pins_of_unread_groups() -> None:
    """LMCache #1034.

    A prefix lookup pinned every matching group, but only the groups that were then loaded were
    unpinned. Groups that were already local or went unused stayed pinned, until the tier was full
    of unevictable data.

    In pinfold, pins are recorded under their request. One `ReleaseRequest` ends them all, and
    otherwise they end with the session.

    Source: LMCache/LMCache issue #1034. Checks: HOLD-1, HOLD-2; Holds.
    """
    world, pinned = pin_prefix_and_use_half_of_its_groups()
    released = world.execute(commands.ReleaseRequest("L1"))
    assert isinstance(released, RequestReleased)
    assert released.released == 4
    assert world.state.pinned == {}
    for name in PREFIX_GROUPS:
        assert isinstance(world.execute(commands.Evict(group_id_of(name))), EvictAccepted)

    # After the two used pins are released individually, `ReleaseRequest` finds the other two.
    world, pinned = pin_prefix_and_use_half_of_its_groups()
    for hold in pinned.holds[2:]:
        assert isinstance(world.execute(commands.Unpin(hold)), Released)
    assert world.execute(commands.ReleaseRequest("L1")).released == 2
    assert world.state.pinned == {}

    # Without a release, the pins end with their session's lease. Other sessions keep their pins.
    world, pinned = pin_prefix_and_use_half_of_its_groups()
    other = world.open_session()
    kept = world.pin("G1", other)
    expire_session(world, world.session, other)
    assert list(world.state.holds) == [kept]
    assert world.get_counter("sessions_ended") == 1
    assert world.get_counter("holds_expired") == 4  # this counter reveals how many pins had leaked
    world.expect_refusal(commands.Evict(group_id_of("G1")), "Pinned", other)
    assert isinstance(world.execute(commands.Evict(group_id_of("G2")), other), EvictAccepted)


def test_c03_unpin_of_unknown_hold_is_refused() -> None:
    """LMCache #3770 (fixed by #3771).

    The lock's key included the tenant's salt and the unlock's key did not. The unlock silently
    matched nothing, and the real entry stayed locked until a timeout.

    In pinfold, a release names a hold instead of a key. A release with any kind of invalid hold ID
    is refused and changes nothing.

    Source: LMCache/LMCache issue #3770 (fix PR #3771). Checks: HOLD-1, REFUSE-1; Holds.
    """
    world = DirectoryHarness()
    spec_a, spec_b = (make_tenant_spec(tenant) for tenant in ("A", "B"))
    assert spec_a.group != spec_b.group
    for spec in (spec_a, spec_b):
        created = world.execute(commands.Create(spec))
        world.report_write_verified(created.copy)
        world.execute(commands.Unpin(created.hold))
    other = world.open_session()
    hold_a = world.execute(commands.Pin(spec_a.group)).hold
    hold_b = world.execute(commands.Pin(spec_b.group), other).hold

    unissued_hold = HoldId(hold_a.session, hold_a.sequence + 100, 0)
    unknown_session_hold = HoldId(999_999, 1, 0)
    for wrong in (unissued_hold, unknown_session_hold, hold_b):
        world.expect_refusal(commands.Unpin(wrong), "UnknownHold")
    world.expect_refusal(commands.Unref(hold_a), "BadRequest")
    assert len(world.state.pinned) == 2

    assert isinstance(world.execute(commands.Unpin(hold_a)), Released)
    assert list(world.state.holds) == [hold_b]
    assert isinstance(world.execute(commands.Evict(spec_a.group)), EvictAccepted)
    world.expect_refusal(commands.Evict(spec_b.group), "Pinned")


def make_tenant_spec(tenant: str) -> Spec:
    key = Key(tenant, "m", "1", LAYOUT, "k", 1)
    return Spec(group_id(key), key, (BLOCK,))
