"""The environment as it was before Python changed it."""

import os


def read_original_environment() -> dict[bytes, bytes]:
    """Return the environment that this process was started with.

    `os.environ` can differ, because Python may add a locale to it (PEP 538). On a system without
    /proc, the result includes that addition.
    """
    try:
        with open("/proc/self/environ", "rb") as file:
            entries = [entry.partition(b"=") for entry in file.read().split(b"\0") if entry]
    except FileNotFoundError, PermissionError:
        return {os.fsencode(name): os.fsencode(value) for name, value in os.environ.items()}
    return {name: value for name, _, value in entries}
