"""The parts of the overload benchmark."""
