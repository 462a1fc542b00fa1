"""An engine's identity includes every setting that its table does not list as neutral."""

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
