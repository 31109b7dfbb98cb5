"""A deterministic simulator that runs a whole dkv cluster in one thread.

Start with `world.World`. The actors and the codec are the real ones. The network, the clocks and
the disks (`tests.support.stores`) are simulated, and a seed determines every event.
"""
