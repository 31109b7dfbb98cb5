//! A client of dkv, the replicated key-value store.
//!
//! ```no_run
//! # fn main() -> Result<(), dkv::Error> {
//! let kv = dkv::Client::from_bundle("app.dkvkey")?;
//! kv.put("greeting", "hello").wait()?;
//! if let Some(item) = kv.get("greeting").wait()? {
//!     kv.put("greeting", "hi").expected(item.key_revision).wait()?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Every write is in a session by itself: it is sent again until its deadline, and executed once.
//! What goes wrong is one of two: [`Error::Rejected`] (it did not happen) or [`Error::Unknown`] (it
//! may have: read before you repeat it).

mod call;
mod client;
mod connection;
mod credentials;
mod engine;
mod error;
mod message;
mod nodes;
mod pending;
mod route;
mod session;
mod wire;

pub use call::{Call, Item, Keys, Listing};
pub use client::Client;
pub use credentials::Credentials;
pub use error::{Applied, Error, Failure, Result, Retry};
pub use message::Repeat;
pub use pending::{Answer, Pending};
pub use rmpv::Value;
