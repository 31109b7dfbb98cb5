"""Exceptions for requests that violate the protocol."""

from dkv._errors import Code


class InvalidRequestError(Exception):
    """An operation or a whole message is rejected.

    Attributes:
        code: The error code for the client.
        message: What is wrong with the request.
    """

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class FeatureLevelError(InvalidRequestError):
    """This release knows a feature, but the cluster has not enabled it yet."""

    def __init__(self, feature: str) -> None:
        message = (
            f"{feature} is not available at the cluster's current feature level, because a member "
            "is old, down or capped; upgrade and start all members, and remove "
            "--feature-level-max wherever it is set"
        )
        super().__init__(Code.UNSUPPORTED, message)
