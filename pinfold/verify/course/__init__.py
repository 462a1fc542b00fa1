"""The exercises of the course in `docs/learn/`."""
