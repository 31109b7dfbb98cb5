//! A client of dkv, the replicated key-value store.
//!
//! ```no_run
//! # fn main() -> Result<(), dkv::Error> {
//! let kv = dkv::Client::from_bundle("app.dkvkey")?;
//! kv.put("greeting", "hello").wait()?;
//! if let Some(item) = kv.get("greeting").wait()? {
//!     kv.put("greeting", "hi").expected(item.mod_revision).wait()?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! | | |
//! |---|---|
//! | [`Client::txn`] | a [`Txn`]: comparisons, and several operations in one revision |
//! | [`Client::lease`] | a [`Lease`] that renews itself, for keys that expire when their process dies |
//! | [`Client::watch_prefix`] | a [`Watch`]: an iterator of changes that resumes on any node |
//! | [`Client::lock`] | a [`Lock`] with a fencing token, which is also an election |
//!
//! Writes are retried until their deadline, and a session deduplicates the retries. An error is
//! either [`Error::Rejected`] (not applied) or [`Error::Unknown`] (possibly applied, so read before
//! retrying).

#![warn(missing_docs)]

mod call;
mod client;
mod connection;
mod credential_source;
mod credentials;
mod engine;
mod error;
mod holders;
mod leader_probe;
mod lease;
mod list;
mod lock;
mod message;
mod nodes;
mod pending;
mod queue;
mod redaction;
mod resolver;
mod retry_log;
mod session;
mod signals;
mod txn;
mod waiting;
mod watch;
mod wire;

pub use call::{Call, Deleted, Item, Written};
pub use client::Client;
pub use credentials::Credentials;
pub use error::{Applied, Error, Failure, Result, Retry};
pub use holders::{Holder, Holders};
pub use lease::Lease;
pub use list::{Keys, Listing};
pub use lock::{Lock, LockGuard};
pub use message::Repeat;
pub use pending::{Pending, Response};
pub use rmpv::Value;
pub use txn::{Compare, Op, OpResult, Outcome, Subject, Txn};
pub use watch::{Event, Stopper, Watch, WatchBuilder};
