"""A client without access keys refuses the server of another user on its host."""

import json
import subprocess
from contextlib import ExitStack

import pytest

import pinfold
from pinfold.transport.server_owner import OPT_OUT_VARIABLE
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, build_command_as, read_secret_as
from tests.support.processes import make_cli_runner
from tests.support.waiting import assert_is_prompt, wait_until

pytestmark = [pytest.mark.processes, NEEDS_ROOT]
OPEN = "--set=keys.allow_unauthenticated=true"
REFUSAL = f"belongs to user {OTHER_USER}"
THIRD_USER = OTHER_USER + 1


def make_key(name):
    return pinfold.Key("chat", "m", "r", pinfold.Layout(), name, 1)


@pytest.fixture(scope="module")
def endpoint():
    """The address of another user's cluster, which admits everyone and holds the secret."""
    flags = "--json", "--nodes=1", "--dram=8MiB", "--ssd=0", OPEN
    command = build_command_as(OTHER_USER, "up", *flags)
    with ExitStack() as stack:
        up = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(up.terminate)
        endpoint = json.loads(up.stdout.readline())["endpoint"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(OPT_OUT_VARIABLE, "true")
            with pinfold.connect(endpoint) as cache:
                cache.put_cache(make_key("secret"), [b"secret"])
        yield endpoint


@pytest.fixture(autouse=True)
def leave_sudo(monkeypatch):
    monkeypatch.delenv("SUDO_UID", raising=False)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_root_stores_nothing_in_another_users_server(endpoint, connection_type, monkeypatch, host):
    with connection_type.connect(endpoint.replace("127.0.0.1", host), timeout_ms=600_000) as cache:
        for _ in range(2):
            with assert_is_prompt(), pytest.raises(pinfold.CallFailed, match=REFUSAL) as failed:
                cache.put_cache(make_key("private"), [b"kv"])
            assert failed.value.refusal.reason == "Forbidden"

    monkeypatch.setenv(OPT_OUT_VARIABLE, "1")
    with connection_type.connect(endpoint) as cache:
        assert cache.status().groups == 1


@pytest.mark.parametrize(
    ("user", "variables", "is_served"),
    [
        (OTHER_USER, {}, True),
        (THIRD_USER, {}, False),
        (THIRD_USER, {OPT_OUT_VARIABLE: "true"}, True),
        (THIRD_USER, {OPT_OUT_VARIABLE: "false"}, False),
        (0, {"SUDO_UID": str(OTHER_USER)}, True),
        (0, {"SUDO_UID": str(THIRD_USER)}, False),
    ],
)
def test_client_trusts_its_own_and_the_invoking_user(endpoint, user, variables, is_served):
    result = read_secret_as(user, endpoint, **variables)
    assert (result == "secret", REFUSAL in result) == (is_served, not is_served)
    if not is_served:
        assert result.index("use access keys") < result.index(f"{OPT_OUT_VARIABLE}=true vllm")


@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize("cell", ["", "a="])
def test_commands_follow_the_rule_and_the_setting(endpoint, capfd, command, cell):
    cli = make_cli_runner(capfd, [f"--endpoints={cell}{endpoint}"])
    refused = cli(command, "--timeout=1s", code=None)
    assert refused.code != 0
    assert REFUSAL in refused.out + refused.err
    assert "n1" in cli(OPEN, "status").out
    assert REFUSAL not in cli(OPEN, command, code=None).out


def test_operator_sees_the_client_that_has_refused_the_server(endpoint, capfd):
    cli = make_cli_runner(capfd, [f"--endpoints={endpoint}", OPEN])
    with pinfold.connect(endpoint) as cache:
        with pytest.raises(pinfold.CallFailed):
            cache.status()
        line = f"at directory: {cache.config.client}: it has no access key, and does not trust"
        wait_until(lambda: line in cli("status").out, "the status names the client")
