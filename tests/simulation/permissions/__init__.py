"""Rights in simulated clusters: `python -m tests.simulation.permissions --seeds 1000`.

named_world    a world whose clients show certificates
questions      draws what a client asks, mostly at the edge of its rights
reads          what the model answers to a read
judge          compares every answer with the model's
play           one seed: clients, admins and faults
"""
