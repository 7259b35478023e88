"""Plugin hooks in a running proxy."""
