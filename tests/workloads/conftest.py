"""Fixtures for the tests of `pinfold plan`."""

import json

import pytest

from pinfold.cli.root import run


@pytest.fixture
def save(tmp_path):
    def save_records(*records, name="log.jsonl"):
        path = tmp_path / name
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
        return str(path)

    return save_records


@pytest.fixture
def query(capsys):
    def run_for_json(*arguments):
        assert run([*map(str, arguments), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run_for_json
