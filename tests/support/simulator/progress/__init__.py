"""Checks the progress that docs/correctness.md promises, at the corners of the documented limits.

The random simulation injects faults that end. Here nothing ends: links stay slow, a minority stays
broken, and disks stay slow or small, as in TigerBeetle's liveness mode. `cluster` sets that up from
a seed, and each function in `workloads` asserts that one kind of work still gets done.
"""
