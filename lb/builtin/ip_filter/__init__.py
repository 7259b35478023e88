"""The parts of the `ip_filter` plugin."""
