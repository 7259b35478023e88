"""The certificates of runtime host names, which the members order and share."""
