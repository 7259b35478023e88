"""The recipes for self-hosted applications, against stand-ins and the real programs."""
