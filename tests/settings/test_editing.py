"""Commands that change `pinfold.toml` keep the text that a user has added to it."""

import sys
import tomllib

import pytest

from pinfold.processes.probe import find_free_port
from pinfold.settings.editing import format_edited_file
from pinfold.settings.sources import load
from tests.support.live_folders import read_files
from tests.support.processes import make_cli_runner


@pytest.fixture
def cli(capfd):
    return make_cli_runner(capfd)


@pytest.fixture
def file(cli, tmp_path):
    """The settings of a site of two cells, with comments."""
    endpoints = ",".join(f"{cell}=127.0.0.1:{find_free_port()}" for cell in "ab")
    cli("site", str(tmp_path), f"--endpoints={endpoints}", "--nodes=a/n1,b/n2", "--dram=1GiB")
    file = tmp_path / "pinfold.toml"
    text = file.read_text().replace('dram = "1GiB"', '# Größe\ndram = "1GiB"  # half of a host')
    file.write_text(f'# Rack 4\n{text}\n[client]\n# backoff = "1s"\n', encoding="utf-8")
    return file


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_site_changes_only_the_given_values(cli, file, encoding, newline):
    before = file.read_text(encoding="utf-8")
    file.write_text(before, encoding=encoding, newline=newline)
    cli("site", str(file.parent), "--dram=2GiB", "--nodes=a/n3")
    expected = before.replace('"1GiB"', '"2GiB"').replace('"b/n2"', '"b/n2", "a/n3"')
    assert file.read_bytes() == expected.replace("\n", newline).encode()


def test_site_leaves_the_file_alone_if_no_setting_changes(cli, file):
    file.write_text(file.read_text(encoding="utf-8"), encoding="utf-16")
    before = file.read_bytes()
    cli("site", str(file.parent), "--tenants=chat")
    assert file.read_bytes() == before


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_remove_cell_removes_only_its_nodes(cli, file, newline):
    file.write_text(file.read_text(encoding="utf-8"), encoding="utf-8", newline=newline)
    before = file.read_bytes()
    cli(f"--config={file}", "remove-cell", "b", code=1)  # no directory confirms the revocation
    assert file.read_bytes() == before.replace(b', "b/n2"', b"")
    assert [key.name for key in file.parent.glob("node*.key")] == ["node-n1.key"]


def test_site_without_tomlkit_changes_nothing(cli, file, monkeypatch):
    before = read_files(file.parent)
    monkeypatch.setitem(sys.modules, "tomlkit", None)
    assert "pip install '.[cli]'" in cli("site", str(file.parent), "--nodes=a/n3", code=2).err
    assert read_files(file.parent) == before


@pytest.mark.parametrize(
    "text",
    [
        "# mine\n",
        '[node]\ndram = "1GiB"  # mine',
        '[Node]\n# mine\nDRAM = "1GiB"\nstop-limit = "1h"\n',
        '[node]\ndram = "1GiB"\n# mine\n[NODE]\nworkers = 3\n',
        'node.dram = "1GiB"  # mine\ndirectory.placement = "cost"\nnode.workers = 3\n',
        'node = {dram = "1GiB"}  # mine\n',
        'node = {\n  dram = "1GiB",  # mine\n}\n',
        "[node]\n# mine\ngroup_slots = 64\n[client]\noptimistic_reads = true\n",
        '[stores.Big]\npath = "/a"  # mine\n[node]\nworkers = 3\n[stores.big]\npath = "/b"\n',
        '[stores]\n"a.b" = {path = "/a"}  # mine\n',
        'stores.warm.path = "/a"  # mine\ndirectory.eviction = "lfu"\n',
        'Stores.warm.path = "/a"  # mine\nnode.workers = 3\nStores.warm.capacity = "1GiB"\n',
        'stores.warm = {path = "/a"}  # mine\nnode.workers = 3\n[stores.hot]\npath = "/b"\n',
        '[stores]\nwarm.path = "/a"  # mine\nhot.path = "/b"\nwarm.capacity = "1GiB"\n',
    ],
)
def test_edited_file_has_the_new_values_in_any_spelling(tmp_path, text):
    file = tmp_path / "pinfold.toml"
    file.write_text(text)
    flags = {
        "node.dram": "2GiB",
        "node.ssd": "9GiB",
        "directory.groups_max": "5000",
        "stores": "new=/c,1GiB",
    }
    wanted = load(flags, {}, file).explicit_values
    edited = format_edited_file(file, wanted)
    file.write_text(edited)
    assert load(file=file).explicit_values == wanted
    assert edited.count("# mine") == 1
    assert "optimistic_reads" not in edited


def test_unchanged_value_keeps_its_layout(tmp_path):
    file = tmp_path / "pinfold.toml"
    text = "[directory]\nquotas = [\n  'chat=1GiB',  # until May\n]\n"
    file.write_text(text)
    assert format_edited_file(file, load(file=file).explicit_values) == text


def edit(tmp_path, text, flags):
    file = tmp_path / "pinfold.toml"
    file.write_text(text)
    wanted = load(flags, {}, file).explicit_values
    file.write_text(format_edited_file(file, wanted))
    assert load(file=file).explicit_values == wanted
    return file.read_text()


@pytest.mark.parametrize("tenants", ["abc", "cab", "acb", "a", "b", "ca", ""])
def test_changed_list_keeps_the_comments_of_its_remaining_items(tmp_path, tenants):
    text = """[directory]
quotas = [
  # rack 1
  "a=1GiB",  # about a
  # "z=1GiB",
  "b=1GiB",  # about b
]  # after
"""
    quotas = ",".join(f"{tenant}=1GiB" for tenant in tenants)
    edited = edit(tmp_path, text, {"directory.quotas": quotas})
    kept = ["# rack 1", '# "z=1GiB",', "# after"]
    kept += [f'"{tenant}=1GiB",  # about {tenant}' for tenant in "ab" if tenant in tenants]
    assert [comment for comment in kept if comment not in edited] == []


def test_list_takes_a_new_order(tmp_path):
    text = '[directory]\nquotas = ["a=1GiB", "b=1GiB"]\n'
    edited = edit(tmp_path, text, {"directory.quotas": "b=1GiB,a=1GiB"})
    assert tomllib.loads(edited) == {"directory": {"quotas": ["b=1GiB", "a=1GiB"]}}


def test_new_setting_does_not_separate_a_comment_from_the_next_section(tmp_path):
    text = '[node]\nworkers = 3\n\n# about\n# the log\n[logging]\nlevel = "info"\n'
    edited = edit(tmp_path, text, {"node.ssd": "9GiB"})
    assert edited == text.replace("= 3\n", '= 3\nssd = "9GiB"\n')


def test_new_store_beside_dotted_keys_takes_one_line(tmp_path):
    text = 'stores.warm.path = "/a"\ndirectory.eviction = "lfu"\n'
    edited = edit(tmp_path, text, {"stores": "cold=/c"})
    assert edited == text.replace('"/a"\n', '"/a"\nstores.cold = {path = "/c"}\n')


def test_new_store_beside_sections_gets_a_section(tmp_path):
    text = 'directory.eviction = "lfu"\n[stores.warm]\npath = "/a"\n'
    assert "[stores.cold]" in edit(tmp_path, text, {"stores": "cold=/c"})


def test_site_refuses_a_layout_that_an_edit_would_break(cli, file):
    text = file.read_text(encoding="utf-8")
    commas_first = '[\n"a/n1" # one\n, "b/n2" # two\n]'
    file.write_text(text.replace('["a/n1", "b/n2"]', commas_first), encoding="utf-8")
    with file.open("a") as stream:
        stream.write('[directory]\nquotas = [\n"c=1GiB" # one\n, "a=1GiB" # two\n]\n')
    before = read_files(file.parent)
    change = "--nodes=a/n3", "--set=directory.quotas=a=1GiB,c=1GiB,d=1GiB"
    assert "put each list on one line" in cli("site", str(file.parent), *change, code=2).err
    assert read_files(file.parent) == before
