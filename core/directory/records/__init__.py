"""The safety protocol: the transition table, and every change to a group's record."""
