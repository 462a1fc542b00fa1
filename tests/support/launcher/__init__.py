"""Starts the pinfold processes of a test quickly, on a slow clock, and with stalls if asked.

- `plugin` decides for each test whether it uses the launcher.
- `starting` takes over each start of the `pinfold` command, and asks `fork_server` for a process.
- `slow_clock` slows a process's timeouts, `constants` changes single ones, and `stalls` suspends
  processes.
"""
