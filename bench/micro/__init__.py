"""Microbenchmarks of individual components."""
