"""Clients in other languages, and the conformance kit that tests them."""
