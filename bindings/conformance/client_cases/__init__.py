"""The conformance test cases, with one module per subject.

Each case takes a `Harness`, and raises `ConformanceError` if the client violates the case's rule.
"""
