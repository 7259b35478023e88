"""The parts of the `cors` plugin."""
