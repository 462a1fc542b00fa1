"""`pinfold config show` hides passwords."""

import json

import pytest

from tests.support.processes import make_cli_runner


@pytest.mark.parametrize(
    ("option", "shown"),
    [
        ("url=redis://:hunter2@host:6379/0", "url=redis://:***@host:6379/0"),
        ("url=redis://me:hunter2@/x@host", "url=redis://me:***@host"),
        ("url=redis://host/0?password=hunter2&db=1", "url=redis://host/0?password=***&db=1"),
        ("dsn=host=h password='hunter2 x' user=u", "dsn=host=h password=*** user=u"),
        ("password=a hunter2", "password=***"),
        ("secret_key=hunter2", "secret_key=***"),
        ("password_file=/run/p", "password_file=/run/p"),
        ("url=redis://host:6379/0", "url=redis://host:6379/0"),
    ],
)
def test_password_in_an_option_is_hidden(tmp_path, capfd, option, shown):
    options = json.dumps([option])
    (file := tmp_path / "pinfold.toml").write_text(
        f'[node]\nssd_backend = "a:b"\nssd_options = {options}\n'
        f'[stores.cold]\npath = "x"\nbackend = "a:b"\noptions = {options}\n'
    )
    for flags in ((), ("--origin",), ("--json",)):
        text = make_cli_runner(capfd)("--config", str(file), "config", "show", *flags).out
        assert (text.count(shown), "hunter2" in text) == (2, False)
