"""A shared store that refuses every put."""

from unittest.mock import Mock

import pytest

from pinfold.backends.tier import FolderTier, TierFull, TierIo
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.backends.tiers.tierset import TierSet
from pinfold.cli.doctor.findings import FAIL, OK
from pinfold.cli.doctor.tiers import judge_shared_store, probe_shared_store
from pinfold.core.effects import ListStore
from pinfold.settings import StoreSettings
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance as Suite


class Values(dict):
    error = None

    def put(self, key, value):
        if self.error:
            raise self.error("refused")
        self[key] = value

    def delete(self, key):
        self.pop(key, None)


def make_store_that_refuses(error):
    store = BlobTier(values := Values())
    store.claim("c1 cold", marked=False, used=False)
    store.fence(0, 5)
    Suite.put(store, sample := make_sample(1))
    values.error = error
    return store, sample


@pytest.mark.parametrize("error", [TierFull, PermissionError])
@pytest.mark.parametrize(("term", "left"), [(4, 1), (5, 0)])
def test_store_is_emptied_and_listed_unless_the_term_is_fenced(error, term, left):
    store, sample = make_store_that_refuses(error)
    store.release_in(term, sample.instance)
    listed = TierSet({}, {"cold": store}).run(ListStore(1, "cold", page=1))
    assert len(listed.objects) == left


def test_only_a_full_store_is_adopted_without_a_fence():
    store, _ = make_store_that_refuses(TierFull)
    store.fence(0, 6)
    store.store.error = ConnectionError
    with pytest.raises(TierIo):
        store.fence(0, 6)


def open_tier(_folder, state):
    values = Values()
    values.error = ConnectionError if state == "down" else None
    return BlobTier(values)


def open_plain_tier(_folder, state):
    """A tier that does not derive from pinfold's classes."""
    return Mock(FolderTier, copies=Mock(side_effect=TierIo("down") if state == "down" else None))


@pytest.mark.parametrize("factory", ["open_tier", "open_plain_tier"])
@pytest.mark.parametrize(
    ("option", "verdict"), [("state=up", OK), ("state=down", FAIL), ("a=", FAIL)]
)
def test_doctor_asks_a_custom_backend_and_needs_no_folder(tmp_path, factory, option, verdict):
    store = StoreSettings(tmp_path / "none", backend=f"{__name__}:{factory}", options=(option,))
    assert judge_shared_store("cold", probe_shared_store(store, "cold")).verdict == verdict
