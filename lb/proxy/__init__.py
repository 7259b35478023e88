"""The data plane: the code that a worker runs to accept clients and proxy their requests."""
