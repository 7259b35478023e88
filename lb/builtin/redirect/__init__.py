"""The parts of the `redirect` plugin."""
