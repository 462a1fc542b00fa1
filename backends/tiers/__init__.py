"""Storage tiers and shared stores for block data."""
