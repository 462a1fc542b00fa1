"""Reconciliation of the records with nodes and shared stores, also after a restore."""
