"""`lb compare`: finds the requests that two proxies handle differently. Only `client` does I/O."""
