"""The only tests of `make test` that start real nodes."""
