//! Calls as a program builds them, and their results.
//!
//! Owns the translation between Rust's types and the protocol's values. It knows nothing of nodes,
//! attempts and sessions.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::client::Client;
use crate::error::Result;
use crate::message::{Message, Repeat};
use crate::pending::{self, Convert, Pending};
use crate::wire::{bytes, elements, text};

/// As good as for ever, and an `Instant` can hold it.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// A call that has not been sent yet.
#[must_use = "nothing is sent before `wait` or `send`"]
pub struct Call<'a, T> {
    client: &'a Client,
    /// Its name and its arguments.
    operation: Vec<Value>,
    repeat: Repeat,
    timeout: Duration,
    node: Option<u64>,
    is_clean_up: bool,
    convert: Convert<T>,
}

impl<'a, T> Call<'a, T> {
    pub(crate) fn new(client: &'a Client, name: &str, convert: Convert<T>) -> Self {
        let (operation, repeat, timeout) = (vec![name.into()], Repeat::of(name), client.timeout());
        Call { client, operation, repeat, timeout, node: None, is_clean_up: false, convert }
    }

    /// Prefers this connection.
    pub(crate) fn at(self, node: Option<u64>) -> Self {
        Call { node, ..self }
    }

    /// The client finishes it before it closes.
    pub(crate) fn clean_up(self) -> Self {
        Call { is_clean_up: true, ..self }
    }

    /// The operation's next argument: bytes, a string, an integer or a bool. [`Value::Nil`]
    /// stands for its default.
    pub fn with(mut self, argument: impl Into<Value>) -> Self {
        self.operation.push(argument.into());
        self
    }

    /// The call's deadline, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// When it may be sent again, if not as it is usual for the operation.
    pub fn repeat(mut self, repeat: Repeat) -> Self {
        self.repeat = repeat;
        self
    }

    /// Sends it, to be waited for later.
    pub fn send(self) -> Pending<T> {
        let (promise, pending) = pending::pair(self.convert);
        let deadline = Instant::now() + self.timeout.min(TIMEOUT_MAX);
        let mut message = Message::new(self.operation, self.repeat, deadline, promise);
        (message.node, message.is_clean_up) = (self.node, self.is_clean_up);
        self.client.submit(message);
        pending
    }

    /// Sends it, and waits for the answer.
    pub fn wait(self) -> Result<T> {
        self.send().wait()
    }
}

impl Call<'_, u64> {
    /// Only if the key is at this revision; 0: only if it is absent. Otherwise it is `Rejected`, and
    /// [`Error::conflict`](crate::Error::conflict) says where the key is.
    pub fn expected(mut self, revision: u64) -> Self {
        let place = if self.operation[0].as_str() == Some("put") { 3 } else { 2 };
        self.operation.resize(self.operation.len().max(place + 1), Value::Nil);
        self.operation[place] = revision.into();
        self
    }
}

impl Call<'_, Option<Item>> {
    /// What the asked node has, as it is, instead of every write acknowledged before.
    pub fn serializable(self) -> Self {
        self.with(true)
    }
}

/// What is known of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// Empty in a list of keys only.
    pub value: Vec<u8>,
    /// The revision of its last put.
    pub key_revision: u64,
    /// The revision at which it came to be.
    pub created: u64,
    /// How many times it was put since then, from 1.
    pub version: u64,
    /// The certificate name that put it. In a list it may be empty, unless that is
    /// [`full`](crate::Keys::full).
    pub author: String,
    /// The id of its lease; 0 if it has none.
    pub lease: u64,
}

impl Item {
    /// The value as text. What is not UTF-8 becomes `�`.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.value)
    }

    /// Reads the fields from the value to the lease.
    pub(crate) fn of(mut fields: impl Iterator<Item = Value>) -> Option<Self> {
        Some(Item {
            value: bytes(fields.next()?).unwrap_or_default(),
            key_revision: fields.next()?.as_u64()?,
            created: fields.next()?.as_u64()?,
            version: fields.next()?.as_u64()?,
            author: fields.next().as_ref().map(text).unwrap_or_default(),
            lease: fields.nth(1).and_then(|it| it.as_u64()).unwrap_or(0),
        })
    }

    /// Reads the result of `get`.
    pub(crate) fn found(result: Value) -> Option<Option<Self>> {
        match result {
            Value::Nil => Some(None),
            found => Self::of(elements(found)?).map(Some),
        }
    }
}
