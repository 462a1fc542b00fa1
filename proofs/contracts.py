"""One function per contract, generated from the transition table when this module is imported.

CrossHair reads conditions from the docstring in a function's source, so this module generates that
source and registers it where `inspect` finds it. `python -m proofs.contracts` prints it.
"""

from __future__ import annotations

import linecache
import sys
from typing import Final

from proofs.canaries import BY_NAME as BY_NAME
from proofs.canaries import CANARIES as CANARIES
from proofs.given import given as given
from proofs.obligations import Contract, contracts
from proofs.properties import check as check
from proofs.properties import holds as holds
from proofs.view import After as After
from proofs.view import Any as Any
from proofs.view import Named as Named
from proofs.view import allowed as allowed
from proofs.view import step as step

NAME: Final = f"<{__name__}>"


def source(contract: Contract) -> str:
    """Return the source of a contract's function: preconditions, postcondition and transition."""
    row, post = f'BY_NAME["{contract.row}"]', "holds("
    if contract.breaks:
        row, post = f"CANARIES[{contract.canary}].row", f'check("{contract.breaks}", '
    return f'''
def {contract.function}(v: {contract.view}) -> After:
    """
    pre: allowed({row}, v)
    pre: given({row}, v)
    post: {post}{row}, v, __return__)
    """
    return step({row}, v)
'''


SOURCE: Final = "\n".join(map(source, contracts()))

linecache.cache[NAME] = (len(SOURCE), None, SOURCE.splitlines(keepends=True), NAME)
exec(compile(SOURCE, NAME, "exec"))  # noqa: S102  # source generated from pinfold's own table

if __name__ == "__main__":
    sys.stdout.write(SOURCE)
