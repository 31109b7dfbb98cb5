//! Ranges of keys, and reading them page by page.

use std::time::{Duration, Instant};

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
    /// Only keys before this one; empty: no end.
    pub end: Vec<u8>,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Also tells the author of keys that have no lease.
    pub full: bool,
    /// What the asked node has, as it is, instead of every write acknowledged before.
    pub serializable: bool,
    /// Keys asked for at a time, up to 10,000; 1,000 if it is `None`.
    pub page: Option<u64>,
    /// The deadline for all pages together; the client's if it is `None`.
    pub timeout: Option<Duration>,
}

impl Keys {
    /// Those that begin so.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let start = prefix.into();
        Keys { end: end_of_prefix(&start), start, ..Self::default() }
    }

    /// The arguments of `list`, without the defaults at their end: older nodes know fewer.
    pub(crate) fn arguments(&self, token: &[u8]) -> Vec<Value> {
        let flag = |is_set: bool| if is_set { true.into() } else { Value::Nil };
        let mut arguments = vec![
            self.start.as_slice().into(),
            self.end.as_slice().into(),
            self.page.map_or(Value::Nil, Value::from),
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

/// The first key after all that have this prefix; empty if there is none.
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
pub struct Listing {
    /// The keys, in the order of their bytes.
    pub items: Vec<(Vec<u8>, Item)>,
    /// The store's revision that all items are of.
    pub revision: u64,
    token: Vec<u8>,
    node: Option<u64>,
}

impl Listing {
    /// Whether further pages follow. That happens only to a list in a transaction.
    pub fn has_more(&self) -> bool {
        !self.token.is_empty()
    }

    /// Asks for all pages after `first`. Those of a serializable list are of one node: another may
    /// be behind.
    pub(crate) fn read(client: &Client, keys: &Keys, first: Option<Self>) -> Result<Self> {
        let (began, timeout) = (Instant::now(), keys.timeout.unwrap_or(client.timeout()));
        let ask = |token: &[u8], node| {
            let page = client.typed("list", |it| Self::page(it.result, it.revision, Some(it.node)));
            let page = keys.arguments(token).into_iter().fold(page, |call, it| call.with(it));
            page.at(node).timeout(timeout.saturating_sub(began.elapsed())).wait()
        };
        let mut all = first.map_or_else(|| ask(&[], None), Ok)?;
        while all.has_more() {
            let mut page = ask(&all.token, all.node)?;
            all.items.append(&mut page.items);
            (all.token, all.node) = (page.token, page.node);
        }
        Ok(all)
    }

    pub(crate) fn page(result: Value, revision: u64, node: Option<u64>) -> Option<Self> {
        let mut result = elements(result)?;
        let items = elements(result.next()?)?.map(|it| {
            let mut fields = elements(it)?;
            Some((bytes(fields.next()?)?, Item::of(fields)?))
        });
        let items = items.collect::<Option<_>>()?;
        Some(Listing { items, revision, token: bytes(result.nth(1)?)?, node })
    }
}
