"""`make gpu`: compares pinfold with no cache and with vLLM's offloading, and checks its results."""
