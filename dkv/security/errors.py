"""The exceptions of this package."""

from dkv.errors import Code, ExitCode, Misconfigured


class CertificateError(Misconfigured):
    """A certificate or key is not accepted. `code` is the error code that a client gets:
    CERTIFICATE_REFUSED or CERTIFICATE_EXPIRED."""

    exit_code = ExitCode.CERTIFICATE

    def __init__(self, message: str, code: Code = Code.CERTIFICATE_REFUSED) -> None:
        super().__init__(message)
        self.code = code


class CorruptFileError(CertificateError):
    """The content of a file is invalid: it is empty, cut short or overwritten."""
