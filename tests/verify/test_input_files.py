"""The verification tools refuse oversized files without reading them whole."""

from pathlib import Path

import pytest

from pinfold.cli import main
from pinfold.verify.history.format import BadHistory, load_history
from pinfold.verify.input_files import read_input
from pinfold.verify.simulator.scenarios import replay


def create_huge_file(path):
    with path.open("wb") as file:
        file.truncate(3 << 30)
    return path


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("big.toml", "check {}"),
        ("big.py", "check {}:machine"),
        ("big.py", "simulate --seed 1 --faults {}"),
        ("big.jsonl", "history check {}"),
    ],
)
def test_command_refuses_an_oversized_file(tmp_path, capsys, name, command):
    assert main(command.format(create_huge_file(tmp_path / name)).split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert name in line
    assert "the file exceeds the limit" in line


def test_oversized_scenario_is_refused(tmp_path):
    with pytest.raises(OSError, match="exceeds the limit"):
        replay(create_huge_file(tmp_path / "big.txt"))


@pytest.mark.parametrize("read", [read_input, load_history])
def test_endless_stream_is_refused(read):
    with pytest.raises((OSError, BadHistory), match="exceeds the limit"):
        read(Path("/dev/zero"))
