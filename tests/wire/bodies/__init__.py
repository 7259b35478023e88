"""Request and response bodies, static files and error pages."""
