"""Every reader of a user's text file accepts the same encodings, or names the cause."""

import json
from pathlib import Path

import pytest

from pinfold.core.errors import PinfoldError
from pinfold.settings.cells import CellFile
from pinfold.settings.files import read_toml
from pinfold.settings.keys import make_key, read_allowlist, read_key
from pinfold.system.text_files import read_text
from pinfold.verify.checker.full_run import PageError, update_results_page
from pinfold.verify.checker.world_file import load_world, worlds_folder
from pinfold.verify.history.format import load_history
from pinfold.verify.machines import BadMachine, check_module
from pinfold.verify.simulator.custom import BadFaults, register_custom_faults
from pinfold.verify.simulator.scenarios import replay
from pinfold.workloads.plan.model_config import read_config
from pinfold.workloads.traces.files import decode_record, read_lines

OPERATION = {"client": "é", "op": "pin", "group": "g", "invoke": 1, "return": None}
SAVED_AS = {
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: ("\ufeff" + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "big-endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "classic Mac OS": lambda text: text.replace("\n", "\r").encode(),
}
CAUSES = {
    "latin-1": r"line \d+ has an unknown encoding",
    "utf-16-le": "UTF-16 without a byte-order mark",
    "utf-16-be": "UTF-16 without a byte-order mark",
    "utf-32": "UTF-32",
}


def read_trace(file):
    return [decode_record(line) for _, line in read_lines(str(file))]


@pytest.fixture(scope="module")
def readers(tmp_path_factory):
    """Each reader, with a valid text that has a letter outside ASCII."""
    key = make_key(tmp_path_factory.mktemp("keys"), "admin")
    return {
        "settings": (read_toml, '[node]\nname = "é"\n'),
        "key": (read_key, f"{key.read_text()}# é\n"),
        "allowlist": (read_allowlist, f"{read_key(key).pair.public} admin\n# é\n"),
        "cells": (lambda file: CellFile(file, None).cells, "a=tcp://127.0.0.1:7400\n# é\n"),
        "world": (
            lambda file: load_world(str(file)),
            f"{(worlds_folder() / 'move.toml').read_text()}# é\n",
        ),
        "scenario": (replay, "simulate 1 calm\n# é\n"),
        "history": (load_history, f'{{"history": 1}}\n{json.dumps(OPERATION, ensure_ascii=0)}\n'),
        "trace": (read_trace, '{"prompt": "e"}\n{"prompt": "é"}\n'),
        "model": (read_config, '{\n"model_type": "é"}\n'),
    }


READERS = "settings", "key", "allowlist", "cells", "world", "scenario", "history", "trace", "model"


@pytest.fixture
def file(tmp_path):
    (tmp_path / "mine.toml").touch(0o600)
    return tmp_path / "mine.toml"


@pytest.mark.parametrize("name", READERS)
def test_editor_changes_no_result(readers, file, name):
    read, text = readers[name]
    file.write_bytes(text.encode())
    expected = read(file)
    for editor, encode in SAVED_AS.items():
        file.write_bytes(encode(text))
        assert read(file) == expected, editor


@pytest.mark.parametrize("name", READERS)
def test_other_encoding_is_named_or_changes_no_result(readers, file, name):
    read, text = readers[name]
    file.write_bytes(text.encode())
    expected = read(file)
    for encoding, cause in CAUSES.items():
        file.write_bytes(text.encode(encoding))
        if name == "model" and encoding != "latin-1":  # as `json` does
            assert read(file) == expected
        elif name != "trace" or encoding != "latin-1":  # a trace has its own error for each line
            with pytest.raises((ValueError, PinfoldError), match=f"{cause}; save the file as"):
                read(file)


@pytest.mark.parametrize("read", [read_text, load_history])
@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r"])
def test_error_names_the_first_bad_line(file, read, line_end):
    file.write_bytes(line_end.join([b'{"history": 1}', b"", b"\xe9", b"\xe9"]))
    with pytest.raises((UnicodeError, PinfoldError), match="line 3 has"):
        read(file)


def test_cut_off_utf_16_is_named(file):
    file.write_bytes("a = 1\n".encode("utf-16")[:-1])
    with pytest.raises(UnicodeError, match="not valid UTF-16"):
        read_text(file)


def test_file_may_have_exactly_its_limit(file):
    file.write_bytes(b"a" * 2**20)
    assert len(read_text(file)) == 2**20
    file.write_bytes(b"a" * (2**20 + 1))
    with pytest.raises(OSError, match="the limit of 1 MiB"):
        read_text(file)


def test_results_page_in_another_encoding_is_kept(file):
    file.write_bytes(b"\xe9")
    with pytest.raises(PageError, match="unknown encoding"):
        update_results_page(file, [], 1)
    assert file.read_bytes() == b"\xe9"


MACHINE = """\
initial = "é"
invariants = [lambda state: state == "\\xe9"]
def successors(state):
    yield "stay", state
"""


@pytest.fixture
def source(tmp_path, monkeypatch) -> Path:
    monkeypatch.syspath_prepend(tmp_path)  # restores the path, which the checker extends
    return tmp_path / "mine.py"


def test_python_file_may_have_a_mark_or_declare_its_encoding(source):
    results = set()
    declared = f"# coding: latin-1\n{MACHINE}".encode("latin-1")
    for saved in MACHINE.encode(), SAVED_AS["Notepad"](MACHINE), declared:
        source.write_bytes(saved)
        results.add(str(check_module(f"{source}:initial")))
    assert len(results) == 1


def test_python_file_in_utf_16_is_named(source):
    source.write_bytes(SAVED_AS["PowerShell"](MACHINE))
    with pytest.raises(BadMachine, match="UTF-16; save the file as UTF-8"):
        check_module(f"{source}:initial")
    with pytest.raises(BadFaults, match="UTF-16; save"), register_custom_faults(source):
        pass
