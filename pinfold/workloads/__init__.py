"""Workloads that replay a trace on a cluster and audit the result (`demo`, `replay` and `soak`).

- `demo` runs a workload, with `client` and `mover` as worker processes, while `faults` injects
  failures.
- `audit` compares the directory's metadata with the nodes' inventories.
- `report` collects the results, and `plot` charts them.
- `soak` adds `hold_checker`, whose groups must survive. `resource_usage` measures memory and open
  files.
- `embedded` replays a trace in one process.
- `trace` reads traces, with `trace_file`, `trace_formats` and `prompts`. `generator` creates them.
- `plan` estimates savings, from `cache_model`, `engine_caches` and `model_size`.
"""
