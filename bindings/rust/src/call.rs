//! The request builder, and the results of calls on one key.

use std::future::IntoFuture;
use std::str::Utf8Error;
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::client::Client;
use crate::error::{Failure, Result, Retry};
use crate::message::{Message, Repeat};
use crate::pending::{self, Convert, Pending, Response};
use crate::wire::{bytes, elements, text};

/// Effectively infinite, but small enough not to overflow an `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// A call that has not been sent yet. Block with [`wait`](Self::wait), or `.await` it in any
/// runtime.
///
/// ```no_run
/// # async fn example(kv: dkv::Client) -> dkv::Result<()> {
/// let written = kv.put("greeting", "hello").await?;
/// kv.put("greeting", "hi").expected(written.mod_revision).await?;
/// # Ok(())
/// # }
/// ```
///
/// Dropping the future, as a timeout or `select!` does, leaves the client usable but does not
/// cancel the request. A write may then still be applied.
#[must_use = "the request is not sent until you `.await` it, or call `wait` or `send`"]
pub struct Call<'a, T> {
    client: &'a Client,
    /// The operation's name, followed by its arguments.
    operation: Vec<Value>,
    repeat: Repeat,
    timeout: Duration,
    node: Option<u64>,
    is_cleanup: bool,
    after_earlier_writes: bool,
    /// Why the call fails without being sent.
    rejection: Option<Failure>,
    convert: Convert<T>,
}

impl<'a, T> Call<'a, T> {
    pub(crate) fn new(client: &'a Client, name: &str, convert: Convert<T>) -> Self {
        let operation = vec![name.into()];
        let repeat = Repeat::for_operation(name);
        let timeout = client.timeout();
        Call {
            client,
            operation,
            repeat,
            timeout,
            node: None,
            is_cleanup: false,
            after_earlier_writes: false,
            rejection: None,
            convert,
        }
    }

    /// Prefers this connection.
    pub(crate) fn prefer_node(self, node: Option<u64>) -> Self {
        Call { node, ..self }
    }

    /// Marks the call as cleanup, which the client completes even while closing.
    pub(crate) fn mark_cleanup(self) -> Self {
        Call { is_cleanup: true, ..self }
    }

    /// Holds the write back until the session's earlier writes have ended.
    pub(crate) fn after_earlier_writes(self) -> Self {
        Call { after_earlier_writes: true, ..self }
    }

    /// Makes the call fail without being sent.
    pub(crate) fn reject(self, code: &str, reason: impl Into<String>) -> Self {
        Call { rejection: Some(Failure::new(code, Retry::Never, reason)), ..self }
    }

    /// Appends an argument: bytes, a string, an integer or a bool. [`Value::Nil`] selects the
    /// default. Keys and values must be bytes, so pass `key.as_bytes()` for a `&str`.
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
    pub fn send(mut self) -> Pending<T> {
        let has_end = self.operation.get(2).is_some_and(|it| !it.is_nil());
        if self.operation[0].as_str() == Some("delete_range") && !has_end {
            let reason = "`delete_range` needs its end; \
                pass empty bytes to delete all keys from the start onwards";
            self = self.reject("bad_request", reason);
        }
        let (promise, pending) = pending::pair(self.convert);
        let deadline = Instant::now() + self.timeout.min(TIMEOUT_MAX);
        let mut message = Message::new(self.operation, self.repeat, deadline, promise);
        message.timeout = Some(self.timeout);
        message.node = self.node;
        message.is_cleanup = self.is_cleanup;
        message.after_earlier_writes = self.after_earlier_writes;
        match self.rejection {
            None => self.client.submit(message),
            rejection => message.fail(rejection),
        }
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

    /// Sets the element of the operation at `index`. Skipped arguments get their defaults.
    fn with_at(mut self, index: usize, argument: impl Into<Value>) -> Self {
        self.operation.resize(self.operation.len().max(index + 1), Value::Nil);
        self.operation[index] = argument.into();
        self
    }
}

impl<T> IntoFuture for Call<'_, T> {
    type Output = Result<T>;
    type IntoFuture = Pending<T>;

    fn into_future(self) -> Pending<T> {
        self.send()
    }
}

impl Call<'_, Written> {
    /// Applies the write only if the key has this `mod_revision`; 0 requires that the key does not
    /// exist. Otherwise the call fails, and [`Error::conflict`](crate::Error::conflict) returns the
    /// actual revision.
    pub fn expected(self, mod_revision: u64) -> Self {
        self.with_at(3, mod_revision)
    }
}

impl Call<'_, Deleted> {
    /// Deletes the key only if it has this `mod_revision`, and otherwise fails like a put.
    pub fn expected(self, mod_revision: u64) -> Self {
        self.with_at(2, mod_revision)
    }
}

impl Call<'_, Option<Item>> {
    /// Reads the node's local state, which is faster than a linearizable read but may be stale.
    pub fn serializable(self) -> Self {
        self.with(true)
    }
}

/// The result of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The revision of this put. Use it for `expected`, or to watch later changes.
    pub mod_revision: u64,
}

impl Written {
    pub(crate) fn decode(response: Response) -> Option<Self> {
        Some(Written { mod_revision: response.result.as_u64()? })
    }
}

/// The result of a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The number of deleted keys: 0 if the key did not exist.
    pub count: u64,
    /// The revision of the deletion; without one, the store's revision.
    pub store_revision: u64,
}

impl Deleted {
    pub(crate) fn decode(response: Response) -> Option<Self> {
        Some(match response.result.as_u64()? {
            0 => Deleted { count: 0, store_revision: response.store_revision },
            store_revision => Deleted { count: 1, store_revision },
        })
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
    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// Fails if the value is not valid UTF-8.
    pub fn text(&self) -> std::result::Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }

    /// Decodes value, mod revision, create revision, version, author, timestamp and lease.
    pub(crate) fn decode(mut fields: impl Iterator<Item = Value>) -> Option<Self> {
        Some(Item {
            value: bytes(fields.next()?).unwrap_or_default(),
            mod_revision: fields.next()?.as_u64()?,
            create_revision: fields.next()?.as_u64()?,
            version: fields.next()?.as_u64()?,
            author: fields.next().as_ref().map_or_default(text),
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
