"""The HTTP/1.1 client with which `forward_auth` and `mirror` reach a service that is given by its URL."""
