"""Sites, their host names and their static files."""
