"""The machine that runs the tests: its platform, cores, privileges and scratch space."""
