"""Decisions about eviction, placement, replication and prefetching.

A policy only proposes changes. The transition table in `records` accepts or refuses them.
"""
