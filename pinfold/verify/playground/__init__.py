"""The Python side of the browser playground, whose pages are in `docs/learn/play/`.

`page` answers the main page's calls, for the configurations in `worlds`. `changes` compares the
states before and after a step, and `terms` explains the page's vocabulary. `editor` checks the code
of the second page.
"""
