"""How messages print a count."""

from pinfold.settings.units import format_count


def test_only_one_takes_the_singular():
    assert [format_count(count, "group") for count in range(3)] == [
        "0 groups",
        "1 group",
        "2 groups",
    ]
    assert [format_count(count, "copy", "copies") for count in (1, 2)] == ["1 copy", "2 copies"]
