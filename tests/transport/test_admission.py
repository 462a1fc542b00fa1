"""When a server refreshes its allowlist, and what it concludes from it."""

from functools import partial

from pinfold.transport.admission import PeerAdmission
from pinfold.transport.base import LIMITS
from pinfold.transport.envelope import KeysTold
from pinfold.transport.keys import NO_ALLOWLIST, Allowlist

KEY = "K" * 43
OLD_KEY = "A" * 43
OLD_DIRECTORY = f"tcp://127.0.0.1:1#{OLD_KEY}"
DIRECTORY = f"tcp://127.0.0.1:1#{'B' * 43}"


def test_directory_admits_a_key_that_was_added_since_the_last_refresh():
    roles = {}
    admission = PeerAdmission(Allowlist(roles.copy), None, LIMITS)
    refresh = partial(admission.reload, 0)
    assert admission.authorize_key(KEY, 0, refresh) is False
    assert admission.explain_unknown_key("its key") == "its key is not on the allowlist"
    roles[KEY] = "client:a"
    assert admission.authorize_key(KEY, 0, refresh) is True


def test_node_refreshes_without_a_pause_only_while_it_lacks_the_list_or_a_key():
    admission = PeerAdmission(Allowlist(directories=[DIRECTORY]), None, LIMITS)
    admission.reload(1_000)
    assert admission.next_refresh_ms == 1_000
    assert admission.explain_unknown_key("its key") == NO_ALLOWLIST

    admission.apply_response(KeysTold(()))
    admission.reload(2_000)
    assert admission.next_refresh_ms == 2_000 + LIMITS.guests_ms

    assert admission.authorize_key(KEY, 0, partial(admission.reload, 2_000)) is None
    assert admission.next_refresh_ms <= 2_000


def test_retired_directory_key_is_refused_although_the_list_is_unchanged():
    allowlist = Allowlist(directories=[OLD_DIRECTORY, DIRECTORY])
    allowlist.upstream = DIRECTORY
    admission = PeerAdmission(allowlist, None, LIMITS)
    admission.apply_response(KeysTold(()))
    assert allowlist.is_server(OLD_DIRECTORY)

    assert admission.apply_response(KeysTold((), (OLD_KEY,)))

    assert not allowlist.role_of(OLD_DIRECTORY)
    assert not admission.apply_response(KeysTold((), (OLD_KEY,)))


def test_list_without_a_directory_to_ask_retires_no_key():
    allowlist = Allowlist(dict, own_key=OLD_KEY)
    assert not allowlist.retire_directory_keys([OLD_KEY])
    assert allowlist.is_server(OLD_DIRECTORY)
