"""The commands that change where traffic goes: backends, deploys, splits, host names and blocks."""
