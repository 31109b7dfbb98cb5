"""Runs, generates and shrinks text scripts that drive a simulated cluster.

`language` describes the format. The hand-written scripts are in tests/simulation/scripts.
"""
