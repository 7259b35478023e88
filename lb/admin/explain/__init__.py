"""What would happen to a request, worked out for `lb explain` without sending it."""
