"""The commands that only watch: events, live requests, `lb top` and `lb explain`."""
