"""The parts of the `header_filter` plugin."""
