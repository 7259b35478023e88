"""Tests of the consensus core, based on the papers and on bugs in other implementations."""
