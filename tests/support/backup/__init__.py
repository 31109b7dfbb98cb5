"""Object stores and other helpers for testing backups."""

import pytest

pytest.register_assert_rewrite("tests.support.backup.store_contract")
