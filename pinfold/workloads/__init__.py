"""Workloads that replay a trace on a cluster and audit the result (`demo`, `replay` and `soak`).

- `demo` runs a workload, with `client` and `mover` as worker processes, while `faults` injects
  failures.
- `audit` compares the directory's metadata with the nodes' inventories.
- `report` collects the results, and `plot` charts them.
- `resource_usage` measures memory and open files.
- `embedded` replays a trace in one process.
- `traces/` reads and generates traces.
- `soak/` runs the demo's workload for any duration, with repeated faults.
- `plan/` estimates a trace's savings without a cluster.
"""
