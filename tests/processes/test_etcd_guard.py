"""Which etcd members a directory asks for an anonymous write, and what it does with the answers."""

import io

import pytest

from pinfold.backends.base import StoreUnreachable
from pinfold.backends.metadata.etcd_anonymous import AnonymousWrite
from pinfold.loops.logs import Log
from pinfold.loops.open_access import ANONYMOUS_ETCD, OPEN_ETCD, WARNINGS
from pinfold.processes.etcd_guard import EtcdGuard
from pinfold.settings.sources import ConfigError, load

OPEN = AnonymousWrite.ACCEPTED
CLOSED = AnonymousWrite.REFUSED
SILENT = AnonymousWrite.UNANSWERED
MEMBERS = FIRST, SECOND = "https://a.invalid:2379", "https://b.invalid:2379"


class Directory:
    """A guard whose two members answer as the test says."""

    def __init__(self, monkeypatch, *answers, has_key=True, has_consent=False):
        self.answers = answers
        self.asked = []
        self.log = io.StringIO()
        monkeypatch.setattr("pinfold.settings.etcd.ask_for_anonymous_write", self.answer)
        values = {
            "etcd.endpoints": ",".join(MEMBERS),
            "etcd.allow_anonymous": str(has_consent).lower(),
            "keys.file": "directory.key" if has_key else "",
        }
        self.guard = EtcdGuard(load(values).settings, Log("directory", stream=self.log))

    def answer(self, _settings, member):
        self.asked.append(member)
        return self.answers[MEMBERS.index(member)]

    def watch(self, *answers):
        """Return the members that were asked."""
        self.answers = answers
        self.asked = []
        self.guard.watch()
        return self.asked

    def count_warnings(self, event):
        """Return how often the log has a warning, and whether `status` has it."""
        is_shown = self.guard.collect_counters() == {f"process.{event}": 1}
        return self.log.getvalue().count(WARNINGS[event]), is_shown


@pytest.mark.parametrize(
    ("answers", "error"), [((CLOSED, OPEN), ConfigError), ((SILENT, SILENT), StoreUnreachable)]
)
def test_start_needs_a_closed_member_and_no_open_one(monkeypatch, answers, error):
    directory = Directory(monkeypatch, *answers)
    with pytest.raises(error, match=SECOND):
        directory.guard.check_start()
    assert directory.watch(OPEN, OPEN) == []


@pytest.mark.parametrize("options", [{"has_key": False}, {"has_consent": True}])
def test_start_without_a_key_or_with_consent_asks_no_member(monkeypatch, options):
    directory = Directory(monkeypatch, OPEN, OPEN, **options)
    directory.guard.check_start()
    assert directory.asked == []


def test_member_that_is_found_open_after_the_start_warns_until_it_refuses(monkeypatch):
    directory = Directory(monkeypatch, CLOSED, SILENT)
    directory.guard.check_start()
    for answer, expected in [
        (SILENT, (0, False)),
        (OPEN, (1, True)),
        (SILENT, (1, True)),
        (OPEN, (1, True)),
        (CLOSED, (1, False)),
    ]:
        assert directory.watch(CLOSED, answer) == [SECOND]
        assert directory.count_warnings(OPEN_ETCD) == expected
        directory.guard.check_start()


def test_closed_members_are_asked_again_in_a_new_term(monkeypatch):
    directory = Directory(monkeypatch, CLOSED, CLOSED)
    directory.guard.check_start()
    assert directory.watch(CLOSED, CLOSED) == []
    directory.guard.on_new_term()
    assert directory.watch(CLOSED, SILENT) == [FIRST, SECOND]
    assert directory.watch(CLOSED, SILENT) == [SECOND]


def test_silent_etcd_counts_as_open_only_with_consent(monkeypatch):
    assert Directory(monkeypatch).guard.collect_counters() == {}
    directory = Directory(monkeypatch, has_consent=True)
    for answers, expected in [
        ((SILENT, SILENT), (0, True)),
        ((CLOSED, OPEN), (1, True)),
        ((CLOSED, CLOSED), (1, False)),
    ]:
        directory.watch(*answers)
        assert directory.count_warnings(ANONYMOUS_ETCD) == expected
