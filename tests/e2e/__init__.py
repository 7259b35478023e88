"""End-to-end tests that run complete daemons in front of real backends."""
