"""Selecting the route of a request or a connection, by its host, path and other conditions."""
