//! The client: what a program calls.
//!
//! Owns the one thread that owns every socket. Sessions, retries, certificates and finding the
//! leader are that thread's affair.

use std::fmt;
use std::path::Path;
use std::sync::mpsc::{channel, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rmpv::Value;
use zmq::Socket;

use crate::call::{Call, Item};
use crate::credentials::Credentials;
use crate::engine::Engine;
use crate::error::{Error, Failure, Result, Retry};
use crate::lease::Lease;
use crate::list::{Keys, Listing};
use crate::lock::Lock;
use crate::message::Message;
use crate::nodes::Nodes;
use crate::pending::{Answer, Pending};
use crate::redaction::redact;
use crate::txn::{Outcome, Txn};
use crate::waiting::lock;
use crate::watch::WatchBuilder;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A client of one cluster, to be shared by all threads of a program.
///
/// Every call is a small builder: refine it, then [`wait`](Call::wait) for its outcome or
/// [`send`](Call::send) it and wait later. What is sent at the same time shares messages. Keys and
/// values are bytes.
///
/// Clones share the connections, and each lease, lock and watch has one. Dropping the last clone
/// ends every call that is under way and closes the session, within two seconds.
#[derive(Clone)]
pub struct Client {
    link: Arc<Link>,
    timeout: Duration,
}

/// The way to the client's thread.
struct Link {
    /// None while the client ends.
    calls: Option<Sender<Message>>,
    /// None in a forked child that ends.
    thread: Option<(JoinHandle<()>, Mutex<Socket>)>,
    process: u32,
}

impl Client {
    /// A client with the credentials and the endpoints of a bundle (`NAME.dkvkey`). For other
    /// endpoints or a locked key, read the [`Credentials`] and [`connect`](Self::connect).
    /// `bundle` is its path, or its text.
    pub fn from_bundle(bundle: impl AsRef<Path>) -> Result<Self> {
        let credentials = Credentials::read_bundle(bundle)?;
        let endpoints = credentials.endpoints();
        if endpoints.is_empty() {
            let words = "The bundle has no endpoints. Name nodes with `Client::connect`.";
            return Err(Error::rejected("bad_request", words));
        }
        Self::connect(endpoints, credentials)
    }

    /// A client of the cluster of these nodes, each `host:port`; one is enough, the others are
    /// learned. Waits for nothing: if no node can be reached, calls say why.
    pub fn connect(
        endpoints: impl IntoIterator<Item: Into<String>>,
        credentials: Credentials,
    ) -> Result<Self> {
        Self::start(endpoints.into_iter().map(Into::into).collect(), Some(credentials))
    }

    /// A client of a cluster without encryption.
    pub fn connect_insecure(endpoints: impl IntoIterator<Item: Into<String>>) -> Result<Self> {
        Self::start(endpoints.into_iter().map(Into::into).collect(), None)
    }

    fn start(endpoints: Vec<String>, credentials: Option<Credentials>) -> Result<Self> {
        if endpoints.is_empty() {
            return Err(Error::rejected("bad_request", "Name at least one node, as host:port."));
        }
        let is_address = |it: &str| {
            !it.contains(['@', ' ', '\n'])
                && it.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if let Some(invalid) = endpoints.iter().find(|it| !is_address(it)) {
            // A password may follow the colon.
            let host = redact(invalid.split(':').next().unwrap_or_default());
            let words = format!("The endpoint that begins with '{host}' is not host:port.");
            return Err(Error::rejected("bad_request", words));
        }
        let (calls, taken) = channel();
        let context = zmq::Context::new();
        let nodes = Nodes::new(context.clone(), &endpoints, credentials);
        let started = wakers(&context).map_err(std::io::Error::from).and_then(|(waker, woken)| {
            let engine = Engine::new(taken, woken, nodes);
            let thread = thread::Builder::new().name("dkv".into()).spawn(move || engine.run())?;
            Ok((waker, thread))
        });
        let (waker, thread) = started.map_err(Error::cannot_start)?;
        let thread = Some((thread, Mutex::new(waker)));
        let link = Arc::new(Link { calls: Some(calls), thread, process: std::process::id() });
        Ok(Client { link, timeout: TIMEOUT })
    }

    /// The deadline of calls that name none, retries included; 5 s if this is not called.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Any operation of the protocol, by its name: `kv.call("hash").with(0).with(true)`. Its
    /// arguments and its result are on the protocol's page. One that this library does not know
    /// is repeated only [after a refusal](crate::Repeat), if nothing else is said.
    pub fn call(&self, name: &str) -> Call<'_, Answer> {
        self.typed(name, Some)
    }

    /// Puts a key, and takes its lease away if it has one. Its outcome is the key's new revision.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<'_, u64> {
        self.typed("put", |it| it.result.as_u64()).with(key.as_ref()).with(value.as_ref())
    }

    /// Puts a key that is deleted when the lease with this [id](Lease::id) ends. Its outcome is the
    /// key's new revision; `no_such_lease` if the lease has ended.
    pub fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: u64,
    ) -> Call<'_, u64> {
        self.put(key, value).with(Value::Nil).with(lease)
    }

    /// Changes a key's value and keeps its lease. Its outcome is the key's new revision;
    /// `condition_failed` if the key is absent.
    pub fn update(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<'_, u64> {
        self.put(key, value).with(Value::Nil).with(Value::Nil).with(true)
    }

    /// Deletes a key. Its outcome is the revision of that; 0: there was none.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<'_, u64> {
        self.typed("delete", |it| it.result.as_u64()).with(key.as_ref())
    }

    /// Gets a key; `None` if it is absent.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<'_, Option<Item>> {
        self.typed("get", |it| Item::found(it.result)).with(key.as_ref())
    }

    /// Lists keys in their order, all of one revision, held in memory. Waits for all pages.
    pub fn list(&self, keys: &Keys) -> Result<Listing> {
        Listing::read(self, keys, None)
    }

    /// Completes the first page of these keys, which a [transaction](crate::Op::list) has read.
    pub fn list_rest(&self, keys: &Keys, first: Listing) -> Result<Listing> {
        Listing::read(self, keys, Some(first))
    }

    /// Executes a transaction, once. One without writes is a read, and needs no log entry.
    pub fn txn(&self, txn: Txn) -> Call<'_, Outcome> {
        let (body, branches) = txn.into_parts();
        let name = if branches.writes() { "txn" } else { "read" };
        self.typed(name, move |it| branches.outcome(it.result)).with(body)
    }

    /// Grants a lease, and renews it until it is dropped. The cluster raises a TTL below 2 s to
    /// that. Waits for the answer; after an error no lease is left to renew.
    pub fn lease(&self, ttl: Duration) -> Result<Lease> {
        Ok(Lease::grant(self, ttl, |_| None, |grant, _| grant)?.0)
    }

    /// The lock or election with this name. Its keys are below `NAME/`.
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
        Lock::new(self, name.as_ref())
    }

    /// Watches one key.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> WatchBuilder {
        self.watch_range(&key, [key.as_ref(), &[0]].concat())
    }

    /// Watches all keys that begin so; with an empty prefix, the whole store.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> WatchBuilder {
        WatchBuilder::new(self, Keys::prefix(prefix.as_ref()))
    }

    /// Watches all keys from `start` to before `end`. An empty `end` means no end.
    pub fn watch_range(&self, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> WatchBuilder {
        let (start, end) = (start.as_ref().into(), end.as_ref().into());
        WatchBuilder::new(self, Keys { start, end, ..Keys::default() })
    }

    /// How the answering node is: maps `node`, `gateway`, `consensus`, `log` and `machine`.
    pub fn status(&self) -> Call<'_, Answer> {
        self.call("status")
    }

    /// The deadline of calls that name none.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// A call whose result `convert` makes of the answer.
    pub(crate) fn typed<T>(
        &self,
        name: &str,
        convert: impl Fn(Answer) -> Option<T> + Send + Sync + 'static,
    ) -> Call<'_, T> {
        Call::new(self, name, Box::new(convert))
    }

    pub(crate) fn submit(&self, message: Message) {
        if self.is_inherited() {
            let words = "This process was forked. Make a client of its own here.";
            return message.end(Some(Failure::new("lost", Retry::Never, words)));
        }
        if let Some(calls) = &self.link.calls {
            let _ = calls.send(message); // where the thread has ended, the call says so
            self.link.wake();
        }
    }

    /// Gives up a call that changes nothing.
    pub(crate) fn cancel<T>(&self, call: Pending<T>) {
        if !self.is_inherited() {
            call.cancel();
            self.link.wake();
        }
    }

    /// In a forked child: the thread is the parent's, and so are the sockets.
    pub(crate) fn is_inherited(&self) -> bool {
        std::process::id() != self.link.process
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl Link {
    fn wake(&self) {
        if let Some((_, waker)) = &self.thread {
            let _ = lock(waker).send("", zmq::DONTWAIT); // a pipe that is full has woken it already
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if std::process::id() != self.process {
            // To wait for the parent's thread, or to close what it holds, would be for ever.
            return std::mem::forget((self.calls.take(), self.thread.take()));
        }
        self.calls = None; // that tells the thread to end
        self.wake();
        if let Some((thread, _waker)) = self.thread.take() {
            let _ = thread.join(); // one that has panicked has ended, too
        }
    }
}

/// Two ends of a pipe: what is sent into the first makes the second readable.
fn wakers(context: &zmq::Context) -> zmq::Result<(Socket, Socket)> {
    let woken = context.socket(zmq::PAIR)?;
    woken.bind("inproc://dkv-calls")?;
    let waker = context.socket(zmq::PAIR)?;
    waker.set_linger(0)?;
    waker.connect("inproc://dkv-calls")?;
    Ok((waker, woken))
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;
