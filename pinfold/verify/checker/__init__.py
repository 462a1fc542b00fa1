"""The model checker (`pinfold check`).

It explores every interleaving of a bounded configuration, called a world.

Read in this order: `world_file` (configuration format), `world` (initial state and invariants),
`successors` (enabled steps), `properties` (per-step checks), `search` (breadth-first search),
`check` (verdicts). The participants are `directory_model`, `node_model`, `scripted_client` and
`real_client`, and `storage_model` models tier contents. `counterexample` renders a counterexample
as text, JSON, Mermaid or ITF, and `play` saves and replays it as a scenario. `full_run` runs the
deep configurations.
"""
