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
from proofs.given import precondition as precondition
from proofs.obligations import Contract, all_contracts
from proofs.properties import invariant_holds as invariant_holds
from proofs.properties import postcondition as postcondition
from proofs.view import Any as Any
from proofs.view import Named as Named
from proofs.view import RecordAfter as RecordAfter
from proofs.view import apply_transition as apply_transition
from proofs.view import is_allowed as is_allowed

NAME: Final = f"<{__name__}>"


def generate_contract_source(contract: Contract) -> str:
    """Return the source of a contract's function: preconditions, postcondition and transition."""
    transition = f'BY_NAME["{contract.transition}"]'
    post = "postcondition("
    if contract.breaks:
        transition = f"CANARIES[{contract.canary}].transition"
        post = f'invariant_holds("{contract.breaks}", '
    return f'''
def {contract.function}(v: {contract.view}) -> RecordAfter:
    """
    pre: is_allowed({transition}, v)
    pre: precondition({transition}, v)
    post: {post}{transition}, v, __return__)
    """
    return apply_transition({transition}, v)
'''


SOURCE: Final = "\n".join(map(generate_contract_source, all_contracts()))

linecache.cache[NAME] = (len(SOURCE), None, SOURCE.splitlines(keepends=True), NAME)
exec(compile(SOURCE, NAME, "exec"))  # noqa: S102  # source generated from pinfold's own table

if __name__ == "__main__":
    sys.stdout.write(SOURCE)
