"""Runs the randomized simulation, which `tests.support.simulator.randomized` implements."""
