"""The check on which all other tests rely can fail."""

import pytest

from tests.system.kubernetes.load import checked_load
from tests.system.kubernetes.namespace import Namespace


def test_the_load_notices_one_lost_write(dkv: Namespace) -> None:
    dkv.install()
    with pytest.raises(AssertionError, match="NOT linearizable"), checked_load(dkv) as load:
        dkv.ctl("delete", min(load.acknowledged()))
