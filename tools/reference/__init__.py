"""The generators of the reference pages, which `make docs` runs."""
