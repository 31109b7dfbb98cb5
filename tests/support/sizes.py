"""Lets tests run at a larger size in the long suite."""

import os

# True under `make test-long`. A test that reads this flag needs the pytest marker `scalable`,
# by which that target selects it.
IS_LONG = bool(os.environ.get("DKV_LONG"))
