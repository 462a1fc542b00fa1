"""Runs a test and its processes on a slow clock, and with stalls if asked.

- `plugin` decides for each test which clock it runs on.
- `starting` takes over each start of the `pinfold` command, and asks `fork_server` for a process.
- `slow_clock` slows a process's timeouts, `constants` changes single ones, and `stalls` suspends
  processes.
- `own_process` gives a test a process in which no other runs.
"""
