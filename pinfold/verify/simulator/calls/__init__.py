"""Checks what docs/client.md promises of each call (see "Call model" in verification.md).

- `model`: what callers may expect of each key, given their calls' results and the faults
- `callers`: connections whose calls are timed, and the audit of a cluster through public calls
- `puts`, `reads`, `queries`, `expiry`, `steps`: the calls and faults, with drawn options
- `cluster`, `awaited`: real blocking and asyncio connections to a cluster on virtual time
- `full_cluster`, `operators`, `routine`, `outages`: the cluster, rules and steps of lasting faults
- `execution`: seeded scripts, their execution, and the comparison of `run=N` with `run=1`
- `actions`: scripts as the simulator's actions, for the profile `calls`, shrinking and scenarios
"""
