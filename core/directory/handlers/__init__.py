"""Handlers of client commands and queries, and of node registration."""
