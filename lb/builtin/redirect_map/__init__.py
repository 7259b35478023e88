"""The parts of the `redirect_map` plugin."""
