"""The test cases for clients, one file per subject.

A test case is a function that gets a harness. It raises `Broken` if the binding breaks its rule.
"""
