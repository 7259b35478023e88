"""Static file serving: a built-in origin for routes that serve a directory."""
