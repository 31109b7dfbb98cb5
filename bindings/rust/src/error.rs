//! What can go wrong, as two kinds that an application must tell apart.
//!
//! Owns the kinds. It knows nothing of sockets and attempts.

use std::fmt;

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Whether what was asked for has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// It has not, and will not.
    No,
    /// It has, but its result is lost.
    Yes,
    /// It may have, or may yet.
    Unknown,
}

/// What the same call may do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Nothing: it would fail again.
    Never,
    /// It may be made again at once.
    Same,
    /// It may be made again after a pause.
    Later,
    /// It may be made again at another node.
    Other,
}

/// What a node, or this library, says of a call that has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// A code of the protocol's table, or this library's `timeout`, `lost`, `lease_lost`,
    /// `bad_reply` and `credentials`.
    pub code: String,
    /// Whether it has happened all the same.
    pub applied: Applied,
    /// Whether it can succeed another time.
    pub retry: Retry,
    /// The leader's name, or empty.
    pub leader: String,
    /// A sentence or two for a person.
    pub words: String,
    /// With `condition_failed`: where the key is, 0 if absent.
    pub key_revision: Option<u64>,
    /// The refused operation of a transaction, counted in its branch.
    pub at: Option<u16>,
    /// With `compacted`: the first revision that can be watched.
    pub first: Option<u64>,
}

impl Failure {
    /// A failure that says that nothing has happened.
    pub(crate) fn new(code: &str, retry: Retry, words: impl Into<String>) -> Self {
        Failure {
            code: code.into(),
            applied: Applied::No,
            retry,
            leader: String::new(),
            words: words.into(),
            key_revision: None,
            at: None,
            first: None,
        }
    }
}

/// Why a call has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// It did not happen and will not. Doing it again is safe, if the code makes sense of that.
    Rejected(Failure),
    /// It may have happened, or may yet. Read before you do it again; what a read does not show may
    /// still come.
    Unknown(Failure),
}

impl Error {
    pub(crate) fn rejected(code: &str, words: impl Into<String>) -> Self {
        Error::Rejected(Failure::new(code, Retry::Never, words))
    }

    pub(crate) fn lease_lost(words: String) -> Self {
        Self::rejected("lease_lost", words)
    }

    pub(crate) fn cannot_start(why: impl fmt::Display) -> Self {
        Self::rejected(
            "lost",
            format!("The system refuses the client: {why}. Free some resources."),
        )
    }

    /// Of a write that nobody waits for any longer.
    pub(crate) fn unanswered(advice: &str) -> Self {
        let words = format!("No node has answered in time. {advice}");
        Error::Unknown(Failure {
            applied: Applied::Unknown,
            ..Failure::new("timeout", Retry::Same, words)
        })
    }

    /// All that is known of it.
    pub fn failure(&self) -> &Failure {
        match self {
            Error::Rejected(failure) | Error::Unknown(failure) => failure,
        }
    }

    /// Its [code](Failure::code), such as `denied`.
    pub fn code(&self) -> &str {
        &self.failure().code
    }

    /// Whether its cause may pass, as an outage does. If it is [`Unknown`](Error::Unknown), the
    /// call may have happened all the same.
    pub fn is_transient(&self) -> bool {
        self.failure().retry != Retry::Never
    }

    /// Whether the history that was asked for is deleted. Begin again with the present.
    pub fn is_compacted(&self) -> bool {
        self.code() == "compacted"
    }

    /// Where the key is (0: absent), if somebody was faster: the key was not at `expected`.
    pub fn conflict(&self) -> Option<u64> {
        let failure = self.failure();
        (failure.code == "condition_failed").then(|| failure.key_revision.unwrap_or(0))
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
        write!(f, "{}: {}", self.code(), self.failure().words)
    }
}

impl std::error::Error for Error {}
