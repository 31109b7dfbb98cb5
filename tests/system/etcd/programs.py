"""Finds the programs that the long tests run on the etcd port."""

import os
import shutil

import pytest


def program(name: str, variable: str, advice: str, directory: str = "") -> str:
    """Return the path of a program: in the folder that `variable` names, in `directory`, or on the
    PATH. If it is missing, skip the test with the advice."""
    directories = filter(None, (os.environ.get(variable), directory, os.environ["PATH"]))
    found = shutil.which(name, path=os.pathsep.join(directories))
    return found or pytest.skip(f"{name} is missing: {advice}, or name its folder in {variable}")
