"""The parts of the `mirror` plugin."""
