"""The parts of the outage benchmark."""
