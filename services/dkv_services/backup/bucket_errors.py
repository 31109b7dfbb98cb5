"""Turn obstore's exceptions into short messages with the reason that the server or TLS gave.

Its own messages span dozens of lines, and quote URLs and responses, which may contain signatures
and tokens. Most failures share one exception class, so they can only be told apart by their text.
"""

import html
import re

from dkv._text.escaping import escape
from dkv._text.redaction import REDACTED, redact
from dkv_services.backup.bucket_environment import CA_VARIABLES, secret_values
from dkv_services.backup.object_store import (
    BucketUrl,
    ObjectNotFoundError,
    StorageBusyError,
    StorageDeniedError,
    StorageError,
    StorageFullError,
    StorageUnreachableError,
    StorageUnsupportedError,
)

_CREDENTIAL_VARIABLES = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
# Without credentials in the environment, obstore asks the cloud's metadata service for some.
_METADATA_SERVICE = r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/"
# Where the explanation is in XML, in a token service's JSON, and in a failed bulk delete.
_EXPLANATIONS = (
    r"<(?:Message|Details|Region|AuthenticationErrorDetail)>([^<]+)",
    r'"(?:error_description|message)": ?"((?:[^"\\]|\\.)+)',
    r"failed for key \S+ (.+) \(code: ",
)
# Where the cause of a failed connection is in obstore's nested errors, the most specific first.
_CONNECTION_CAUSES = (
    r"kind: InvalidData, error: (.+)",  # The TLS library.
    r'(?:message|error): "([^"]+)"',  # The operating system or its resolver.
    r"legacy::Error\((.+)",  # The HTTP client or a proxy.
    r"HTTP error: (.+?) Debug source:",
)
_SIGNED_PARAMETER = r"(?i)\b((?:sig|signature|token|credential)=|bearer )[^\s&,]+"
# Unlike the names of objects, encoded secrets have upper-case letters.
_ENCODED_SECRET = r"(?=[\w+/%=]*[A-Z])[\w+/%=]{40,}"
_INVALID_PATH = r'InvalidPath \{\s+source: \w+ \{\s+path: "((?:[^"\\]|\\.)*)"'
_UNSUPPORTED_CHECKSUM = r"(?is)^(?=.*checksum).*(not ?implemented|(un|not )supported)"
_MAX_REASON_CHARS = 600  # Amazon's explanation of a denial includes two resource names.

_ADVICE_BY_CODE = {
    "NoSuchBucket|ContainerNotFound": "create the bucket, or correct the URL",
    "InvalidObjectState|BlobArchived": "retrieve the object from the archive, and exempt the "
    "backup from the lifecycle rule",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "ExpiredToken.*|TokenRefreshRequired": "renew the credentials, and restart the command",
    "InvalidAccessKeyId|SignatureDoesNotMatch": "check {credentials}",
    r"KMS\..*": "check the bucket's KMS key",
}
_ADVICE_BY_REASON = {
    "UnknownIssuer": "set {ca} to the file of the CA that signed the server's certificate",
    "CaUsedAsEndEntity": "give the server a certificate without CA:TRUE",
    "NotValidForName": "use a host name that is in the server's certificate",
    r"InvalidCertificate\((Expired|NotValidYet)": "check its dates, and this machine's clock",
    "InvalidContentType": "if the server does not use TLS, start the endpoint with http://",
    "configured region|region .*is wrong|IllegalLocation": "set AWS_REGION to the bucket's region",
    "(?i)not valid in the specified (key )?time frame|signed expiry time": "renew the SAS token, "
    "and restart the command",
    "(?i)immutable|retention ?policy|protected by object lock|WORM protected": "keep backups for "
    "longer than the bucket locks them",
}
_ADVICE_BY_SETTING = {
    "Account must be specified": f"set {_CREDENTIAL_VARIABLES['az']}",
    "unknown variant|missing field `private_key`": "Google's federated and impersonated "
    "credentials are not supported, so use a service account's key, or the identity of the "
    "machine or pod",
}
_ADVICE_BY_CLASS = {
    StorageFullError: "raise the quota or keep fewer backups",
    StorageBusyError: "check the server and the connection to it",
    StorageUnreachableError: "check the server and the connection to it",
    StorageDeniedError: (
        "check the credentials' permissions (docs/operations/backup.md#bucket-permissions)"
    ),
}


def to_storage_error(error: Exception, action: str, location: BucketUrl, name: str) -> StorageError:
    """Return the error to report for a failed request.

    Args:
        error: The exception from obstore.
        action: What failed, such as "read" or "list".
        location: The location of the store.
        name: The name of the object, or "" if the request concerned several.
    """
    text = str(error)
    url = f"{location}/{name}".removesuffix("/")
    if path := _find(_INVALID_PATH, text):
        # obstore has already escaped the name, and cannot skip the object.
        return StorageError(
            f'cannot {action} {url}: the bucket has an object named "{path}", and dkv cannot list '
            "names with `//`, `.` or `..` between slashes, or control characters; "
            "rename or delete it"
        )
    status = _find(r"status code: (\d{3})", text)
    code = _find(r"(?:<Code>|\(code: )([\w.]{1,64})", text)
    reason = _describe_response(text, status, code) if status or code else _describe_failure(error)
    if re.search(_METADATA_SERVICE, text):
        return StorageDeniedError(
            f"cannot {action} {url}: no credentials found; set "
            f"{_CREDENTIAL_VARIABLES[location.scheme]}. The profiles of the cloud's CLI are not "
            f"read, and the metadata service failed ({reason})"
        )
    has_bucket = code not in ("NoSuchBucket", "ContainerNotFound")
    if isinstance(error, FileNotFoundError) and action == "read" and has_bucket:
        return ObjectNotFoundError(f"{url} does not exist")
    error_class = _classify(text, status, code, reason)
    advice = _find_advice(code, reason, location.scheme) or _ADVICE_BY_CLASS.get(error_class)
    return error_class(f"cannot {action} {url}: {reason}" + (f"; {advice}" if advice else ""))


def describe_invalid_settings(error: Exception) -> str:
    """Return why obstore has rejected the environment variables, and what to do."""
    reason = _summarize(error)
    matches = (text for sign, text in _ADVICE_BY_SETTING.items() if re.search(sign, reason))
    return f"{reason}; {next(matches, 'check the environment variables')}"


def _classify(text: str, status: str, code: str, reason: str) -> type[StorageError]:
    if status == "507" or code.endswith(("QuotaExceeded", "StorageFull")):
        return StorageFullError
    if status == "501" or code == "NotImplemented" or re.search(_UNSUPPORTED_CHECKSUM, reason):
        return StorageUnsupportedError
    if code in ("InvalidObjectState", "RequestTimeTooSkewed"):
        return StorageError  # Their statuses would suggest a denial.
    if status in ("401", "403") or code in ("AccessDenied", "ExpiredToken", "InvalidToken"):
        return StorageDeniedError
    if status.startswith("5") or status in ("408", "429"):
        return StorageBusyError
    if "HTTP error" in text:
        has_stalled = "TimedOut" in text and not re.search(r"Error\(\s*Connect,", text)
        return StorageBusyError if has_stalled or "kind: Body" in text else StorageUnreachableError
    return StorageError


def _find_advice(code: str, reason: str, scheme: str) -> str:
    """Return advice if the failure has only one plausible cause, or else ""."""
    matches = [text for sign, text in _ADVICE_BY_CODE.items() if re.fullmatch(sign, code)]
    matches += [text for sign, text in _ADVICE_BY_REASON.items() if re.search(sign, reason)]
    advice = matches[0] if matches else ""
    return advice.format(credentials=_CREDENTIAL_VARIABLES[scheme], ca=CA_VARIABLES[scheme])


def _describe_response(text: str, status: str, code: str) -> str:
    """Return a response's code and explanation. Its other fields may repeat the credentials."""
    response = text.partition("\n\nDebug source:")[0]
    parts = [part for pattern in _EXPLANATIONS for part in re.findall(pattern, response)]
    if not parts:  # Proxies answer in HTML or in plain text.
        parts = re.findall(r"(?:<title>|status code: [^:]+: )([^<{]+)", response)
    explanation = _sanitize(html.unescape(" ".join(parts))).removesuffix(".")
    return (code or f"HTTP status {status}") + (f": {explanation}" if explanation else "")


def _describe_failure(error: Exception) -> str:
    """Return why a request got no usable response."""
    # Put the nested errors on one line.
    text = re.sub(r"(?<=[(\[]) |, (?=[)\]])|,(?= })", "", " ".join(str(error).split()))
    if "HTTP error" not in text:
        return _summarize(error)
    server = _find(r"https?://(?:[^/\s]*@)?([^/\s?]+)", text) or "the server"
    if "TimedOut" in text:
        return f"the connection to {server} timed out"
    causes = (_find(pattern, text) for pattern in _CONNECTION_CAUSES)
    cause = next(filter(None, causes), _summarize(error))
    return f"the connection to {server} failed: {_sanitize(_cut_at_unmatched_bracket(cause))}"


def _cut_at_unmatched_bracket(text: str) -> str:
    depth = 0
    for position, character in enumerate(text):
        depth += (character in "({") - (character in ")}")
        if depth < 0:
            return text[:position]
    return text


def _summarize(error: Exception) -> str:
    """Return the first line of obstore's message, without URLs and quoted values."""
    line = str(error).partition("\n")[0]
    line = re.sub(r"^Generic \w+ error: |Error performing .*? - ", "", line)
    return _sanitize(re.sub(r'".*"', "...", line))


def _sanitize(text: str) -> str:
    """Return foreign text as one short, printable line without secrets."""
    for secret in secret_values():
        text = text.replace(secret, REDACTED)
    text = re.sub(r"https?://\S+", "...", " ".join(redact(text).split()))
    text = re.sub(_SIGNED_PARAMETER, rf"\1{REDACTED}", text[: 2 * _MAX_REASON_CHARS])
    return escape(re.sub(_ENCODED_SECRET, REDACTED, text)[:_MAX_REASON_CHARS])


def _find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""
