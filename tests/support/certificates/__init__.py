"""Certificate authorities for tests."""
