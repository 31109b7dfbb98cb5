//! Error types. Applications must distinguish rejected requests from unknown outcomes.

use std::fmt;
use std::time::Duration;

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Whether a failed request was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The request was not applied and never will be.
    No,
    /// The request was applied, but its result was lost.
    Yes,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

/// Whether and how a failed request can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The failure is permanent.
    Never,
    /// Retry immediately.
    Same,
    /// Retry after a backoff.
    Later,
    /// Retry on another node.
    Other,
}

/// The details of a failed request. The fields are named after the keys of the protocol's error
/// map.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// An error code from `docs/protocol.md`, or one of the client's own: `timeout`,
    /// `connection_lost`, `lease_lost`, `bad_reply` and `credentials`.
    pub code: String,
    /// Whether the request was applied despite the failure.
    pub applied: Applied,
    /// Whether a retry can succeed.
    pub retry: Retry,
    /// The leader's name, or empty.
    pub leader: String,
    /// The error message. Match on `code` instead of parsing it.
    pub message: String,
    /// For `condition_failed`, the key's actual revision, or 0 if it does not exist.
    pub mod_revision: Option<u64>,
    /// The index of the failed operation in its transaction branch.
    pub txn_index: Option<u16>,
    /// With `compacted`: the first revision that can be watched. `None` after a rollback.
    pub oldest_revision: Option<u64>,
}

impl Failure {
    /// Creates a failure for a request that was not applied.
    pub(crate) fn new(code: &str, retry: Retry, message: impl Into<String>) -> Self {
        Failure {
            code: code.into(),
            applied: Applied::No,
            retry,
            leader: String::new(),
            message: message.into(),
            mod_revision: None,
            txn_index: None,
            oldest_revision: None,
        }
    }
}

/// The error of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request was not applied and never will be, so retrying it is safe.
    Rejected(Failure),
    /// The outcome of a write is unknown. Read the key before retrying, and note that the write may
    /// still be applied after that read.
    Unknown(Failure),
}

impl Error {
    pub(crate) fn rejected(code: &str, message: impl Into<String>) -> Self {
        Error::Rejected(Failure::new(code, Retry::Never, message))
    }

    pub(crate) fn lease_lost(message: String) -> Self {
        Self::rejected("lease_lost", message)
    }

    pub(crate) fn cannot_start(reason: impl fmt::Display) -> Self {
        Self::rejected(
            "connection_lost",
            format!(
                "cannot allocate a system resource: {reason}; check the process's resource limits"
            ),
        )
    }

    /// Creates the error for a write that is still in flight when its caller stops waiting.
    pub(crate) fn timed_out(timeout: Duration, advice: &str) -> Self {
        let message = format!("request timed out after {}s; {advice}", timeout.as_secs_f64());
        Error::Unknown(Failure {
            applied: Applied::Unknown,
            ..Failure::new("timeout", Retry::Same, message)
        })
    }

    /// Returns the details of the failure.
    pub fn failure(&self) -> &Failure {
        match self {
            Error::Rejected(failure) | Error::Unknown(failure) => failure,
        }
    }

    /// Returns the error [code](Failure::code), such as `denied`.
    pub fn code(&self) -> &str {
        &self.failure().code
    }

    /// Returns whether a retry may succeed. An [`Unknown`](Error::Unknown) call may already have
    /// been applied.
    pub fn is_transient(&self) -> bool {
        self.failure().retry != Retry::Never
    }

    /// Returns whether the requested revision has been compacted. If so, read the current state
    /// again.
    pub fn is_compacted(&self) -> bool {
        self.code() == "compacted"
    }

    /// If an `expected` revision did not match, returns the key's actual revision (0 for a missing
    /// key).
    pub fn conflict(&self) -> Option<u64> {
        let failure = self.failure();
        (failure.code == "condition_failed").then(|| failure.mod_revision.unwrap_or(0))
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure.applied {
            Applied::No => Error::Rejected(failure),
            Applied::Yes | Applied::Unknown => Error::Unknown(failure),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code(), self.failure().message)
    }
}

impl std::error::Error for Error {}
