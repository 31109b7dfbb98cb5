"""An application's error for which `if error:` is false."""


class FalsyError(Exception):
    """Like an error that is also the list of its causes, and has none."""

    def __len__(self) -> int:
        return 0
