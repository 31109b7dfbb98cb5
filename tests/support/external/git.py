"""Skips the tests that run git where it is missing, as on a minimal Debian."""

import shutil

import pytest

needs_git = pytest.mark.skipif(not shutil.which("git"), reason="needs git")
