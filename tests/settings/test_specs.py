"""The kind, the bounds and the default that a setting gets from its field."""

import pytest

from pinfold.settings.schema import BYTES_MAX, COUNT_MAX, DAY_MS
from pinfold.settings.specs import SettingKind, build_section_schema


def find_spec(path):
    section, name = path.split(".")
    return build_section_schema(section)[name]


@pytest.mark.parametrize(
    ("path", "kind", "low", "high"),
    [
        ("node.stream_port", SettingKind.COUNT, 0, 65_535),
        ("node.heartbeat", SettingKind.DURATION, 1, DAY_MS),
        ("blocks.bytes", SettingKind.SIZE, 1, 64 << 20),
        ("directory.grace", SettingKind.DURATION, 0, DAY_MS),
        ("directory.weight_size", SettingKind.COUNT, 0, COUNT_MAX),
    ],
)
def test_number_has_its_unit_and_bounds(path, kind, low, high):
    spec = find_spec(path)
    assert (spec.kind, spec.low, spec.high) == (kind, low, high)


def test_size_without_a_bound_of_its_own_has_the_limit_of_sizes():
    assert find_spec("directory.store_max").high == BYTES_MAX


def test_folder_is_a_path():
    assert find_spec("node.data").kind is SettingKind.PATH


def test_enumeration_is_a_choice_of_names():
    spec = find_spec("client.degradation")
    assert (spec.kind, spec.default) == (SettingKind.CHOICE, "error")
