"""The workloads of `bench/stress.py`."""
