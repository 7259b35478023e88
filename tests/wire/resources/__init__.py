"""What a request records, what it costs and what it leaves behind."""
