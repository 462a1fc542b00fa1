"""`docs/wrap.py`, with which `make format` wraps the prose and `make lint` checks it."""

import runpy
from pathlib import Path

import pytest

wrap_page = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "wrap.py"))["wrap_page"]
LONG = " ".join(["word"] * 30)


def test_list_item_is_wrapped_under_its_text():
    expected = f"10. {' '.join(['word'] * 19)}\n    {' '.join(['word'] * 11)}\n"
    assert wrap_page(f"10. {LONG}\n") == expected
    assert wrap_page(expected) == expected


@pytest.mark.parametrize("word", ["-", "1.", "#", ">", "[a link](target)", "`some code`"])
def test_no_line_break_divides_a_span_or_starts_a_block(word):
    for length in range(90, 101):
        wrapped = wrap_page(f"a {'x' * (length - 3)} y {word} {LONG}\n")
        assert word in wrapped
        assert max(map(len, wrapped.splitlines())) <= 100


@pytest.mark.parametrize(
    "page",
    [
        f"| a |\n|---|\n| {LONG} |\n",
        f"```\n{LONG}\n```\n",
        f"<!-- growth -->\n\n{LONG}\n\n<!-- end of growth -->\n",
        "Short\nlines.\n",
    ],
)
def test_tables_code_generated_text_and_short_lines_stay(page):
    assert wrap_page(page) == page


def test_page_that_would_render_differently_is_refused():
    with pytest.raises(ValueError, match="by hand"):
        wrap_page(f"{LONG}  \nafter a hard break\n")
