"""Moves KV between a worker's paged cache and the cluster.

`stores` and `loads` copy between the device and two windows of host memory (`paged`). `transfers`
hands the windows' rows to `batches`, which runs in the transfer process (`process`, `main`). That
process does not import torch. A transfer begins once the device is done with its blocks (`gate`).
On a GPU, `direct` loads from a node's shared memory without a window, and hashes stores.
"""
