"""A deterministic simulator that runs a whole dkv cluster in one thread.

Start with `world.World`. The nodes run their real code. The network, the clocks and the disks
(`tests.support.stores`) are simulated, and a seed determines every event.
"""
