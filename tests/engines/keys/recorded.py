"""The files of recorded keys."""

import json
from pathlib import Path

import pytest

import pinfold

RELEASE = pinfold.__version__.rpartition(".")[0]


def list_stored_keys(endpoint):
    """Return the ID of each stored chunk. It covers all fields of the chunk's key."""
    with pinfold.connect(endpoint) as cache:
        lines = [line for line in cache.list_groups().groups if line.state.name == "LOCAL"]
        specs = [cache.describe(line.group).spec for line in lines]
    return sorted(chunk.hex() for spec in specs for chunk in spec.chunks)


class RecordedKeys:
    """The keys of one engine version. With `record`, `check` first adds this release's."""

    def __init__(self, engine, version, *, record):
        self._file = Path(__file__).with_name(f"{engine}-{version.partition('+')[0]}.json")
        self._is_recording = record
        if not (record or self._file.exists()):
            pytest.skip(f"no release has supported {engine} {version}")

    def read(self):
        return json.loads(self._file.read_text()) if self._file.exists() else {}

    def add(self, case, release, keys):
        cases = self.read()
        cases.setdefault(case, {})[release] = keys
        self._file.write_text(json.dumps(cases, indent=1, sort_keys=True) + "\n")

    def check(self, case, keys, *, cold=(), redundant=(), depends_on_host=False):
        """Assert that each release has these keys, and that those in `cold` have none of them.

        The releases in `redundant` stored further chunks, which the adapter no longer needs.
        """
        assert keys
        if self._is_recording and not depends_on_host:
            self.add(case, RELEASE, keys)
        releases = self.read()[case]
        assert {*cold, *redundant} <= releases.keys()
        for release, released_keys in releases.items():
            if release in cold:
                assert not set(keys) & set(released_keys), f"chunks of {release} would hit"
            elif release in redundant:
                assert set(keys) < set(released_keys), f"chunks of {release} would miss"
            else:
                assert keys == released_keys, f"chunks of {release} would miss"
