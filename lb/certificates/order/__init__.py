"""One ACME order, with its HTTP or DNS challenge, which runs in a helper process."""
