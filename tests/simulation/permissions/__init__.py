"""Tests access control in simulated clusters against a reference model.

Run many seeds with `python -m tests.simulation.permissions --seeds 1000`.

Modules:
    authenticated_world: A simulated cluster whose clients present certificates.
    request_generator: Generates requests near the boundary of a client's permissions.
    read_model: Computes the expected result of a read.
    checker: Compares every response with the model.
    workload: Runs the clients, admins and faults of one seed.
"""
