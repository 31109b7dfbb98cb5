"""Scripts that generate code and documentation. The Makefile runs them."""
