"""The parts of the `request_id` plugin."""
