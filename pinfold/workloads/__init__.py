"""Workloads that replay a trace on a cluster and audit the result (`pinfold demo`, `replay` and
`soak`).

`demo` runs a workload, with `client` and `mover` as worker processes, while `faults` injects
failures. `audit` compares the directory's metadata with the nodes' inventories. `report` collects
the results and `plot` charts them. `soak` adds a `keeper`, whose groups must survive, and `gauge`,
which samples resource usage. `embedded` replays in one process. `trace` reads traces and `workload`
generates them.
"""
