"""The sites, the client and the rows of `features.py`."""
