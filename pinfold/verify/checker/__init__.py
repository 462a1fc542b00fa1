"""The model checker (`pinfold check`): explores every interleaving of a bounded configuration,
called a world.

Read in this order: `world_file` (configuration format), `world` (initial state and invariants),
`possible` (enabled steps), `properties` (per-step checks), `search` (breadth-first search), `check`
(verdicts). The participants are `directory_site`, `node_site` and `actor` (a scripted client), and
`memory` models tier contents. `story` renders a counterexample as text, JSON, Mermaid or ITF, and
`play` saves and replays it as a scenario. `campaign` runs the deep configurations.
"""
