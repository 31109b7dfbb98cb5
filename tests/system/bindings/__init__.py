"""Black-box tests of the non-Python clients, run by `make bindings` and `make nightly`."""
