"""What operators and other members ask of a cluster, such as a removal, a recovery or a failover."""
