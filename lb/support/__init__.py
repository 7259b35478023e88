"""Small utilities that are not specific to load balancing, such as Linux calls and GC control."""
