"""Clusters of real instances: forming, writing, recovering and rolling out configs."""
