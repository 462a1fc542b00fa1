"""Split tables keep the core deterministic."""

import os
import subprocess
import sys

SCRIPT = """
from pinfold.core.split_tables import SplitTable
table = SplitTable({})
for n in range(300):
    table.update({str(n): 0, b"%d" % n: 0, (0, n, 0): 0, ("name", str(n)): 0})
assert max(map(len, table._parts)) < 30
print(list(table))
"""


def test_order_does_not_depend_on_the_hash_seed():
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", SCRIPT], env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in "12"
    )
    assert first == second
