"""Skips the tests that need Linux."""

import os

import pytest

# Unlike `sys.platform`, this also recognises the simulation in tests/support/macos.
IS_LINUX = os.name == "posix" and os.path.exists("/proc/self/status")


def linux_only(feature: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test on other systems, naming the feature that it needs."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs Linux for {feature}")
