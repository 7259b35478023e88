"""`lb demo` and its sample backends."""
