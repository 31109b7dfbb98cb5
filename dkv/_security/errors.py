"""Exceptions for invalid certificates and keys."""

from dkv._errors import Code, ExitCode, Misconfigured


class CertificateError(Misconfigured):
    """A certificate or key is missing, invalid or expired.

    Attributes:
        code: The error code for clients: CERTIFICATE_REFUSED or CERTIFICATE_EXPIRED.
    """

    exit_code = ExitCode.CERTIFICATE

    def __init__(self, message: str, code: Code = Code.CERTIFICATE_REFUSED) -> None:
        super().__init__(message)
        self.code = code


class NotYetValidError(CertificateError):
    """The validity period of a certificate or its CA has not begun, so a clock is wrong."""

    def __init__(self, problem: str) -> None:
        remedy = "check the clocks of the client, the nodes and the machine that has the CA key"
        super().__init__(f"{problem}; {remedy}", Code.CERTIFICATE_EXPIRED)


class WrongAuthorityError(CertificateError):
    """A certificate is not signed by a trusted CA.

    Attributes:
        blob: The certificate's unverified content.
    """

    def __init__(self, message: str, blob: bytes = b"") -> None:
        super().__init__(message)
        self.blob = blob


class CorruptFileError(CertificateError):
    """A certificate, key or CA file cannot be parsed, for example because it is truncated."""
