"""Compares the adapters' chunk keys with those of the releases. Other keys mean a cold cache.

Each engine version has a JSON file, with the keys by case and release. `--record` adds this tree's
keys under its version number. CONTRIBUTING.md has the commands, under "Releases".
"""
