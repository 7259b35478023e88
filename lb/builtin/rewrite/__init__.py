"""The parts of the `rewrite` plugin."""
