"""Showing a config to people: diffs, TOML output, the sample file and the key reference."""
