"""Attacks on real nodes, and operator mistakes. docs/security.md describes the threat model."""
