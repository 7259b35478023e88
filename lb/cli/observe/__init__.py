"""The commands that only watch: `lb status`, events, live requests, `lb top` and `lb explain`."""
