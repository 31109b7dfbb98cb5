"""dkv: a replicated, strongly consistent key-value store for configuration and coordination.

    from dkv import Client

    with Client() as kv:
        kv.put("greeting", "hello")
        print(kv.get("greeting").text)

This package exports the names of `dkv.client`. Applications may also use `dkv.recipes`, and
`dkv.testing` in their tests. `dkv.lowlevel` is provisional. Everything else is internal.
"""

from typing import TYPE_CHECKING

__version__ = "4.0.0.dev0"

# Type checkers must not see `__getattr__`, or they would accept every misspelt name.
if TYPE_CHECKING:
    from dkv.client import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Import the client on first use, so that nodes and the pytest plugin do not load it."""
        # Nearly all exports are classes. Python also asks here for submodules, as in
        # `from dkv import lowlevel`, and that must not import the client.
        if name in ("__all__", "background_work") or name[:1].isupper():
            from dkv import client

            if name == "__all__" or name in client.__all__:
                return getattr(client, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        """Show the client's names to `help` and to completion."""
        return sorted({*globals(), *__getattr__("__all__")})
