"""The directory's table of the links that clients report."""

from types import SimpleNamespace

from pinfold.core.directory.state.peers import Leases
from pinfold.loops.broken_links import LINKS_PER_TENANT_MAX, REPORT_TTL_MS, ClientLinks

STATE = SimpleNamespace(leases=Leases(node_due={"n1": 0}))


def test_tenant_neither_sees_nor_displaces_the_reports_of_another():
    links = ClientLinks()
    for number in range(1_000):
        links.record("noisy", f"client/{number}", ["n1"], 0)
    links.record("quiet", "client/q", ["n1"], 0)
    assert links.list_links(STATE, 0, "quiet") == ["client q <-> node n1"]
    assert len(links.list_links(STATE, 0)) == LINKS_PER_TENANT_MAX + 1


def test_report_expires_and_omits_nodes_without_a_lease():
    links = ClientLinks()
    links.record("", "client/q", ["n1", "n2"], 0)
    assert links.list_links(STATE, REPORT_TTL_MS - 1) == ["client q <-> node n1"]
    assert links.list_links(STATE, REPORT_TTL_MS) == []
