"""The release's soak: `pinfold soak` on a SeaweedFS bucket that fails at times. It needs `weed`.

    python -m tests.soak --minutes 60 --seed 7 --faults all

The options are those of `pinfold soak`, and `--faults` also takes the keys of `BUCKET_FAULTS`.

The chaos kit fails a node's S3 calls before they reach a library. These faults come from a proxy,
so obstore and botocore meet them too, with their retries, timeouts and exceptions.
"""

import random
import re
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import NamedTuple
from unittest.mock import patch

from pinfold.cli.root import run
from pinfold.testing import ChaosCluster
from pinfold.workloads.demo import STORE
from pinfold.workloads.soak.fault_soak import SCENARIOS, FaultScenario
from tests.support.seaweed import BUCKET, format_s3_error, run_proxy, run_seaweed

ANY_REQUEST = rb"(GET|HEAD|PUT|POST|DELETE) /"
LISTING = rb"GET /\S*[?&](list-type|uploads)\b"


class BucketFault(NamedTuple):
    """A way in which the bucket fails a `share` of the requests that start with `pattern`."""

    pattern: bytes
    response: bytes | None
    """None delays the request until the fault ends, and b"" closes its connection."""
    share: float = 1
    detectable: bool = True
    """Whether `pinfold status` must name the store."""


BUCKET_FAULTS = {
    "failing-bucket": BucketFault(ANY_REQUEST, format_s3_error(503, "SlowDown")),
    # Retries hide most of these failures.
    "flaky-bucket": BucketFault(ANY_REQUEST, b"", share=0.5, detectable=False),
    "hung-bucket": BucketFault(ANY_REQUEST, None),
    "full-bucket": BucketFault(rb"PUT /\S*\.blocks", format_s3_error(403, "QuotaExceeded")),
    "failing-listings": BucketFault(LISTING, format_s3_error(500, "InternalError")),
}


class FailingBucket:
    """Decides what the proxy does with each request.

    `missed` has the faults that were injected, but have not met a request in any round.
    """

    def __init__(self) -> None:
        self._active: tuple[str, Event] | None = None
        self._injected: set[str] = set()
        self._met: set[str] = set()

    @property
    def missed(self) -> set[str]:
        return self._injected - self._met

    def make_scenarios(self) -> dict[str, list[FaultScenario]]:
        return {
            kind: [
                FaultScenario(STORE, partial(self._inject, kind), STORE, detectable=each.detectable)
            ]
            for kind, each in BUCKET_FAULTS.items()
        }

    def _inject(self, kind: str, cluster: ChaosCluster, *_nodes: str) -> None:
        ended = Event()
        self._active = kind, ended
        self._injected.add(kind)
        cluster._inject_rules(kind, [], undo=ended.set)  # so that `cluster.heal` ends it

    def intercept(self, data: bytes) -> bytes | None:
        """Return the response to a request, or None to forward it."""
        if self._active is None:
            return None
        kind, ended = self._active
        fault = BUCKET_FAULTS[kind]
        if ended.is_set() or not re.match(fault.pattern, data) or random.random() >= fault.share:
            return None
        self._met.add(kind)
        if fault.response is None:
            ended.wait()
        return fault.response


def main(options: Sequence[str]) -> int:
    bucket = FailingBucket()
    with (
        TemporaryDirectory(prefix="pinfold-bucket-") as folder,
        run_seaweed(Path(folder)),
        run_proxy(bucket.intercept),
        patch.dict(SCENARIOS, bucket.make_scenarios()),
    ):
        code = run(["soak", *options, "--bucket", f"s3://{BUCKET}/kv"])
    for kind in sorted(bucket.missed):
        print(f"FAILED: the fault {kind} has met no request", file=sys.stderr)
        code = 1
    if code == 1:
        print(
            f"REPRODUCE with the bucket: python -m tests.soak {' '.join(options)}", file=sys.stderr
        )
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops SeaweedFS too
    sys.exit(main(sys.argv[1:]))
