"""The members tell each other their requests in flight, for `balance = "auto"`. See decision 128."""
