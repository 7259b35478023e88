"""TCP proxying and database failover."""
