"""The verbs of a world's scripts, for the parser, its error messages and the reference."""

from __future__ import annotations

from typing import Final, NamedTuple


class Verb(NamedTuple):
    arguments: str
    meaning: str
    needs: str = ""
    """What must come earlier in the same script, or else the client skips the instruction."""


COMMANDS: Final = {
    "create": Verb(
        "GROUP [at NODE] [unpinned|wait]",
        "Reserve a copy, and pin it unless `unpinned`. With `wait`, wait for free space",
    ),
    "pin": Verb("GROUP [at NODE]", "Pin a readable copy, preferably on that node"),
    "unpin": Verb("GROUP", "Release a pin", "a successful `pin` or `create`"),
    "ref": Verb("GROUP", "Take a ref, which prevents eviction but allows moves"),
    "unref": Verb("GROUP", "Release a ref", "a successful `ref`"),
    "move": Verb(
        "GROUP to NODE|STORE [pinned]", "Start a move. With `pinned`, pins do not prevent it"
    ),
    "cancel": Verb("GROUP", "Cancel this client's move", "a successful `move`"),
    "replicate": Verb("GROUP [to NODE|STORE]", "Start making a replica"),
    "drop": Verb("GROUP", "Drop this client's replica", "a successful `replicate`"),
    "evict": Verb("GROUP [wait]", "Evict the group. With `wait`, do so once its holds have ended"),
    "release": Verb("", "Release all of this client's holds"),
    "drain": Verb("NODE [off]", "Start draining a node, or stop with `off`"),
}
"""The verbs that send a command to the directory."""
FINAL_VERBS: Final = {
    "close": Verb("", "Close the session, and exit"),
    "die": Verb("", "Exit without closing the session, as a client does after its last line"),
}
VERBS: Final = {
    **COMMANDS,
    "write": Verb(
        "GROUP [whole]",
        "Write the blocks and seal them. With `whole`, one request does both",
        "a `create` that reserved a new copy",
    ),
    "read": Verb("GROUP", "Read the blocks", "a successful `pin` or `write`"),
    "guard": Verb("GROUP", "Start a zero-copy read", "a successful `pin` or `write`"),
    "let": Verb("GROUP", "End a zero-copy read", "a successful `guard`"),
    "prefetch": Verb("GROUP", "Request a load into memory, without waiting for it"),
    **FINAL_VERBS,
}
CALLS: Final = {
    "put": Verb("GROUP [at NODE] [pinned]", "Store the group. With `pinned`, keep a pin"),
    "get": Verb("GROUP [at NODE] [pinned]", "Read the group. With `pinned`, keep a pin"),
    "pin": COMMANDS["pin"],
    "unpin": Verb("GROUP", "Release this client's oldest pin", "a call that kept a pin"),
}
"""The verbs that follow `call`, and run the real client."""
