"""The helpers that several test directories share, and the project's pytest plugins."""
