//! Ranges of keys, and reading them page by page.

use std::time::Duration;

use rmpv::Value;

use crate::call::Item;
use crate::client::Client;
use crate::error::Result;
use crate::wire::{bytes, elements};

/// Which keys to list, and how: `Keys { keys_only: true, ..Keys::prefix("users/") }`.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// The first key.
    pub start: Vec<u8>,
    /// The exclusive upper bound. Empty means no bound.
    pub end: Vec<u8>,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Includes the author of every key. By default only keys with a lease have it.
    pub full: bool,
    /// Reads the node's local state, which is faster than a linearizable read but may be stale.
    pub serializable: bool,
    /// Keys per request, up to 10,000. Defaults to 1,000.
    pub page_size: Option<u64>,
    /// The timeout for each page. Defaults to the client's timeout.
    pub timeout: Option<Duration>,
}

impl Keys {
    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let start = prefix.into();
        Keys { end: end_of_prefix(&start), start, ..Self::default() }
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
