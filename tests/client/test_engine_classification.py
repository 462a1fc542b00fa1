"""An engine's identity includes every setting that its table does not list as neutral."""

from array import array
from types import SimpleNamespace

import pytest

from pinfold.engines.identity.classification import Classification

TABLE = """
[[neutral]]
reason = "Addresses."
envs = "PORT HOST"

[[relevant]]
reason = "Formats."
cache = "dtype"

[[relevant]]
reason = "States."
only_with = "recurrent layers"
envs = "STATE_LAYOUT"
"""
FAMILY = """
[[family]]
reason = "Tokens."
settings = "tokenizer length"
files = "hasher"
module = "Hasher"
values = "module.token_map model_config.length"
"""


def load(folder, text=TABLE):
    (folder / "table.toml").write_text(text)
    return Classification(folder / "table.toml")


def test_only_listed_settings_are_neutral(tmp_path):
    table = load(tmp_path)
    names = ["envs.PORT", "envs.PORT_2", "cache.PORT", "cache.dtype", "envs.STATE_LAYOUT"]
    assert list(filter(table.may_change_kv, names)) == ["envs.PORT_2", "cache.PORT", "cache.dtype"]
    assert table.may_change_kv("envs.STATE_LAYOUT", {"recurrent layers"})
    assert table.list_unclassified(names) == ["cache.PORT", "envs.PORT_2"]


def test_unclassified_value_is_described_by_its_hash(tmp_path):
    table = load(tmp_path)
    one = table.describe({"cache.dtype": "fp8", "envs.TOKEN": "secret", "new.map": {(1, 2): 3}})
    other = table.describe({"envs.TOKEN": "secret 2"})
    assert one["cache.dtype"] == "fp8"
    assert "secret" not in str(one)
    assert one["envs.TOKEN"] != other["envs.TOKEN"]


def test_setting_in_two_groups_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"envs\.PORT is classified twice"):
        load(tmp_path, TABLE.replace("STATE_LAYOUT", "PORT"))


def test_family_counts_only_for_models_with_its_module(tmp_path):
    class Hasher:
        def __init__(self, *tokens):
            self.token_map = array("i", tokens)

    class DerivedHasher(Hasher): ...

    def describe(module, length=8):
        model = SimpleNamespace(modules=lambda: [module])
        table = load(tmp_path, TABLE + FAMILY)
        return table.describe_families([model], SimpleNamespace(length=length))

    assert describe(object()) == {}
    assert describe(DerivedHasher(1)) == describe(Hasher(1)) != describe(Hasher(2))
    assert describe(Hasher(1), length=9) != describe(Hasher(1))
    with pytest.raises(RuntimeError, match=r"has no module\.token_map"):
        describe(Hasher.__new__(Hasher))
