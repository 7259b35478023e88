"""Which static file a URL names, and which routes protect it."""
