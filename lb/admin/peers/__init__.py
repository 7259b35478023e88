"""Questions to the other members of the cluster, and the combination of their replies."""
