"""Attacks on real nodes: by strangers, former members, thieves of a key, and careless operators.

docs/security.md says what each of them can do.
"""
