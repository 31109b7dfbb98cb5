"""Data-driven Raft tests, written as text scripts. `language` describes the format."""
