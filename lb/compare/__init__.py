"""`lb compare`: finds the requests that two proxies answer differently. Only `client` does I/O."""
