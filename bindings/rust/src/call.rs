//! The request builder, and the items that reads return.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::client::Client;
use crate::error::Result;
use crate::message::{Message, Repeat};
use crate::pending::{self, Convert, Pending};
use crate::wire::{bytes, elements, text};

/// Effectively infinite, but small enough not to overflow an `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// A call that has not been sent yet.
#[must_use = "the request is not sent until you call `wait` or `send`"]
pub struct Call<'a, T> {
    client: &'a Client,
    /// The operation's name, followed by its arguments.
    operation: Vec<Value>,
    repeat: Repeat,
    timeout: Duration,
    node: Option<u64>,
    is_cleanup: bool,
    convert: Convert<T>,
}

impl<'a, T> Call<'a, T> {
    pub(crate) fn new(client: &'a Client, name: &str, convert: Convert<T>) -> Self {
        let operation = vec![name.into()];
        let repeat = Repeat::for_operation(name);
        let timeout = client.timeout();
        Call { client, operation, repeat, timeout, node: None, is_cleanup: false, convert }
    }

    /// Prefers this connection.
    pub(crate) fn prefer_node(self, node: Option<u64>) -> Self {
        Call { node, ..self }
    }

    /// Marks the call as cleanup, which the client completes even while closing.
    pub(crate) fn mark_cleanup(self) -> Self {
        Call { is_cleanup: true, ..self }
    }

    /// Appends an argument: bytes, a string, an integer or a bool. [`Value::Nil`] selects the
    /// default.
    pub fn with(mut self, argument: impl Into<Value>) -> Self {
        self.operation.push(argument.into());
        self
    }

    /// Sets the timeout of this call, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Overrides the operation's default retry policy.
    pub fn repeat(mut self, repeat: Repeat) -> Self {
        self.repeat = repeat;
        self
    }

    /// Sends the request without blocking, and returns a future for its result.
    pub fn send(self) -> Pending<T> {
        let (promise, pending) = pending::pair(self.convert);
        let deadline = Instant::now() + self.timeout.min(TIMEOUT_MAX);
        let mut message = Message::new(self.operation, self.repeat, deadline, promise);
        message.timeout = Some(self.timeout);
        message.node = self.node;
        message.is_cleanup = self.is_cleanup;
        self.client.submit(message);
        pending
    }

    /// Sends the request and blocks until its result arrives.
    ///
    /// # Errors
    ///
    /// [`Rejected`](crate::Error::Rejected) if it was not applied, and
    /// [`Unknown`](crate::Error::Unknown) if it may have been.
    pub fn wait(self) -> Result<T> {
        self.send().wait()
    }
}

impl Call<'_, u64> {
    /// Applies the write only if the key is at `revision`; 0 requires that the key does not exist.
    /// Otherwise the call fails, and [`Error::conflict`](crate::Error::conflict) returns the actual
    /// revision.
    pub fn expected(mut self, revision: u64) -> Self {
        let index = if self.operation[0].as_str() == Some("put") { 3 } else { 2 };
        self.operation.resize(self.operation.len().max(index + 1), Value::Nil);
        self.operation[index] = revision.into();
        self
    }
}

impl Call<'_, Option<Item>> {
    /// Reads the node's local state, which is faster than a linearizable read but may be stale.
    pub fn serializable(self) -> Self {
        self.with(true)
    }
}

/// A key's value and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// The value. Empty in a keys-only list.
    pub value: Vec<u8>,
    /// The revision of its last put.
    pub mod_revision: u64,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The number of puts since creation, starting at 1.
    pub version: u64,
    /// The certificate name of the last writer. In a list, it may be empty unless
    /// [`full`](crate::Keys::full) is set.
    pub author: String,
    /// The id of its lease; 0 if it has none.
    pub lease: u64,
}

impl Item {
    /// Returns the value as text, replacing invalid UTF-8 with `�`.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.value)
    }

    /// Decodes value, mod revision, create revision, version, author, timestamp and lease.
    pub(crate) fn decode(mut fields: impl Iterator<Item = Value>) -> Option<Self> {
        Some(Item {
            value: bytes(fields.next()?).unwrap_or_default(),
            mod_revision: fields.next()?.as_u64()?,
            create_revision: fields.next()?.as_u64()?,
            version: fields.next()?.as_u64()?,
            author: fields.next().as_ref().map(text).unwrap_or_default(),
            lease: fields.nth(1).and_then(|it| it.as_u64()).unwrap_or(0),
        })
    }

    /// Decodes a `get` result. Returns `Some(None)` for a missing key, and `None` if it is
    /// malformed.
    pub(crate) fn decode_optional(result: Value) -> Option<Option<Self>> {
        match result {
            Value::Nil => Some(None),
            found => Self::decode(elements(found)?).map(Some),
        }
    }
}
