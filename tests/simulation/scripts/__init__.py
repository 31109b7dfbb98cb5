"""Data-driven Raft tests, written as text scripts.

`tests.support.simulator.scripting.language` describes the format.
"""
