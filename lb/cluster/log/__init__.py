"""What all kinds of replicated log share: the replica interface, checking proposals, applying entries."""
