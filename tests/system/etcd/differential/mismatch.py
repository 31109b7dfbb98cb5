"""The error that reports an undocumented difference."""


class MismatchError(AssertionError):
    """dkv and etcd behaved differently, and no rule permits it."""


def check_equal(subject: str, actual: object, expected: object) -> None:
    """Raise `MismatchError` unless dkv's `actual` equals etcd's `expected`."""
    if actual != expected:
        raise MismatchError(f"{subject} differ\n dkv: {actual}\netcd: {expected}")
