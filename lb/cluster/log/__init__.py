"""What every kind of replicated log shares: the replica interface, checking proposals and applying entries."""
