//! Ranges of keys, and reading them page by page.

use std::time::Duration;

use rmpv::Value;

use crate::call::Item;
use crate::client::Client;
use crate::error::Result;
use crate::wire::{bytes, elements};

/// Which keys to list, and how: `Keys::prefix("users/").keys_only()`. The default is all keys.
///
/// The fields are private, so that a release can add options:
///
/// ```compile_fail
/// let keys = dkv::Keys { keys_only: true, ..dkv::Keys::prefix("users/") };
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Keys {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Vec<u8>,
    keys_only: bool,
    full: bool,
    pub(crate) serializable: bool,
    page_size: Option<u64>,
    timeout: Option<Duration>,
}

impl Keys {
    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::range(&prefix, end_of_prefix(prefix.as_ref()))
    }

    /// Selects the keys in `start..end`. An empty `end` means no upper bound.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Keys { start: start.as_ref().into(), end: end.as_ref().into(), ..Self::default() }
    }

    /// Leaves out the values.
    pub fn keys_only(self) -> Self {
        Keys { keys_only: true, ..self }
    }

    /// Includes the author of every key. By default only keys with a lease have it.
    pub fn full(self) -> Self {
        Keys { full: true, ..self }
    }

    /// Reads the node's local state, which is faster than a linearizable read but may be stale.
    pub fn serializable(self) -> Self {
        Keys { serializable: true, ..self }
    }

    /// Sets the number of keys per request, up to 10,000. Defaults to 1,000.
    pub fn page_size(self, page_size: u64) -> Self {
        Keys { page_size: Some(page_size), ..self }
    }

    /// Sets the timeout for each page. Defaults to the client's timeout.
    pub fn timeout(self, timeout: Duration) -> Self {
        Keys { timeout: Some(timeout), ..self }
    }

    /// Returns the `list` arguments without trailing nils, because older nodes accept fewer
    /// arguments.
    pub(crate) fn arguments(&self, token: &[u8]) -> Vec<Value> {
        let flag = |is_set: bool| if is_set { true.into() } else { Value::Nil };
        let mut arguments = vec![
            self.start.as_slice().into(),
            self.end.as_slice().into(),
            self.page_size.map_or(Value::Nil, Value::from),
            if token.is_empty() { Value::Nil } else { token.into() },
            Value::Nil, // revision
            flag(self.keys_only),
            Value::Nil, // count_only
            flag(self.serializable),
            flag(self.full),
        ];
        while arguments.pop_if(|it| it.is_nil()).is_some() {}
        arguments
    }
}

/// Returns the exclusive upper bound of a prefix, or an empty key if it has none.
pub(crate) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.pop_if(|it| *it == 0xff).is_some() {}
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Keys as of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The keys, in the order of their bytes.
    pub items: Vec<(Vec<u8>, Item)>,
    /// The revision at which all items were read.
    pub store_revision: u64,
    token: Vec<u8>,
    node: Option<u64>,
}

impl Listing {
    /// Whether further pages follow. That happens only to a list in a transaction.
    pub fn has_more(&self) -> bool {
        !self.token.is_empty()
    }

    /// Fetches all pages after `first`. It sticks to one node, because in a serializable read
    /// another node may lag behind.
    pub(crate) fn read(client: &Client, keys: &Keys, first: Option<Self>) -> Result<Self> {
        let timeout = keys.timeout.unwrap_or(client.timeout());
        let fetch_page = |token: &[u8], node| {
            let page = client
                .typed("list", |it| Self::decode_page(it.result, it.store_revision, Some(it.node)));
            let page = keys.arguments(token).into_iter().fold(page, |call, it| call.with(it));
            page.prefer_node(node).timeout(timeout).wait()
        };
        let mut all = first.map_or_else(|| fetch_page(&[], None), Ok)?;
        while all.has_more() {
            let mut page = fetch_page(&all.token, all.node)?;
            all.items.append(&mut page.items);
            all.token = page.token;
            all.node = page.node;
        }
        Ok(all)
    }

    pub(crate) fn decode_page(result: Value, revision: u64, node: Option<u64>) -> Option<Self> {
        let mut result = elements(result)?;
        let items = elements(result.next()?)?.map(|it| {
            let mut fields = elements(it)?;
            Some((bytes(fields.next()?)?, Item::decode(fields)?))
        });
        let items = items.collect::<Option<_>>()?;
        Some(Listing { items, store_revision: revision, token: bytes(result.nth(1)?)?, node })
    }
}
