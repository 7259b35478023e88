"""The parts of the `sticky` plugin."""
