"""Tests the guarantees of `dkv.recipes` under faults, with the real client on a simulated cluster.

A `Workload` uses one recipe from several client processes, and checks its guarantees. `faults` and
`cancellation` inject the faults. Every combination of a workload and a fault is a test, and has a
mutant in tests/simulation/mutants/recipes.py that it must detect.
"""
