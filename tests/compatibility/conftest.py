from pathlib import Path

import pytest

from tests.compatibility.releases import COMMITS, extract_release, run_python


@pytest.fixture
def old(request, tmp_path_factory):
    """The source tree of the release that `for_releases_since` has chosen."""
    tree = tmp_path_factory.getbasetemp() / f"release-{request.param}"
    if not (tree / "pinfold").exists():
        tree.mkdir(exist_ok=True)
        extract_release(COMMITS[request.param], tree)
    imported = run_python(tree, "-c", "import pinfold.core; print(pinfold.core.__file__)")
    assert Path(imported).is_relative_to(tree)
    return tree
