"""Each place where an engine's models or input processors read a neutral setting has a reason.

If a new place appears, read its code. If the setting changes the KV there, add a `[[family]]` to
the adapter's `settings.toml`. Otherwise add the file to a group in the table beside this test:

    [[group]]
    reason = "Sizes of buffers."
    max_num_seqs = "FILE FILE"
    anywhere = "SETTING SETTING"

`anywhere` is only for settings whose reason does not depend on the code that reads them.
"""

import os
import re
import sysconfig
import tomllib
from functools import cache
from itertools import product
from pathlib import Path

import pytest

from pinfold.engines.identity.classification import Classification
from tests.engines.helpers import ROOT, require_engine
from tests.engines.reads.search import find_reads, list_read_names

pytestmark = require_engine("vllm")
OLDEST = Path(sysconfig.get_path("purelib"))
NEWEST = Path(os.environ.get("PINFOLD_LATEST_ENGINES") or ROOT / "build" / "newest")
PACKAGES = {
    "oldest vllm": OLDEST / "vllm",
    "vllm 0.35": ROOT / "build" / "vllm-0.35.0" / "vllm",
    "newest vllm": NEWEST / "vllm",
    "oldest sglang": OLDEST / "sglang",
    "newest sglang": NEWEST / "sglang",
}


def locate_settings(package):
    return ROOT / "pinfold" / "engines" / package.name / "settings.toml"


def list_neutral_settings(package):
    """Return those that a plain model's identity omits, without their sections."""
    table = tomllib.loads(locate_settings(package).read_text())
    names = set()
    for group in table["neutral"] + [each for each in table["relevant"] if "only_with" in each]:
        for section in group.keys() - {"reason", "only_with", "kv_spec"}:
            names.update(group[section].split())
    if package.name == "vllm":  # `scheduler_config` is neutral as a whole
        source = (package / "config" / "scheduler.py").read_text()
        names.update(re.findall(r"(?m)^    ([a-z]\w*_\w+): (?!InitVar)", source))
    return names


@cache
def list_places(package):
    reads = find_reads(package, list_neutral_settings(package))
    return {(setting, file) for setting, files in reads.items() for file in files}


def list_unclassified(package, families):
    table = tomllib.loads(Path(__file__).with_name(f"{package.name}.toml").read_text())
    anywhere = set()
    places = set(list_places(package))
    for group in table["group"]:
        assert group.pop("reason")
        anywhere.update(group.pop("anywhere", "").split())
        places -= {(setting, file) for setting, files in group.items() for file in files.split()}
    for family in families:
        places -= set(product(family.settings.split(), family.files.split()))
    return sorted((setting, file) for setting, file in places if setting not in anywhere)


@pytest.mark.parametrize("package", PACKAGES.values(), ids=PACKAGES)
def test_every_read_of_a_neutral_setting_is_classified(package):
    assert len(list_places(package)) > 100
    assert list_unclassified(package, Classification(locate_settings(package)).families) == []


@pytest.mark.parametrize("package", PACKAGES.values(), ids=PACKAGES)
def test_each_family_is_needed_and_names_a_real_class(package):
    """After a renaming, no model would belong to the family."""
    families = Classification(locate_settings(package)).families
    for family in families:
        others = [each for each in families if each is not family]
        assert {file for _, file in list_unclassified(package, others)} == set(family.files.split())
        folder = family.files.partition("/")[0]
        sources = [*package.glob(f"*/*/{folder}.py"), *package.glob(f"models/{folder}/**/*.py")]
        assert any(f"\nclass {family.module}(" in file.read_text() for file in sources), family


@pytest.mark.parametrize(
    ("source", "is_read"),
    [
        ("x = vllm_config.model_config.seed", True),
        ('x = getattr(\n    model_config,\n    "seed",\n)', True),
        ("x = get_model().seed", True),
        ("x = generator.seed()", False),
        ("\n    # model_config.seed", False),
    ],
)
def test_search_tells_a_setting_from_its_namesakes(source, is_read):
    assert ("seed" in list_read_names(source)) == is_read
