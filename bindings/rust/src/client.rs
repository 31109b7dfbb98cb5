//! The client: what a program calls.
//!
//! Owns the one thread that owns every socket. Sessions, retries, certificates and finding the
//! leader are that thread's affair.

use std::path::Path;
use std::sync::mpsc::{channel, Sender};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use zmq::Socket;

use crate::call::{Call, Item, Keys, Listing};
use crate::credentials::Credentials;
use crate::engine::Engine;
use crate::error::{Error, Failure, Result, Retry};
use crate::message::Message;
use crate::nodes::Nodes;
use crate::pending::Answer;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A client of one cluster, to be shared by all threads of a program.
///
/// Every call is a small builder: refine it, then [`wait`](Call::wait) for its outcome or
/// [`send`](Call::send) it and wait later. What is sent at the same time shares messages. Keys and
/// values are bytes. Dropping the client ends every call that is under way and closes the session,
/// within half a second.
pub struct Client {
    /// To the thread: calls, and what wakes it. None while the client ends.
    line: Option<(Sender<Message>, Mutex<Socket>)>,
    thread: Option<JoinHandle<()>>,
    process: u32,
    timeout: Duration,
}

impl Client {
    /// A client with the credentials and the endpoints of a bundle (`NAME.dkvkey`). For other
    /// endpoints or a locked key, read the [`Credentials`] and [`connect`](Self::connect).
    pub fn from_bundle(path: impl AsRef<Path>) -> Result<Self> {
        let credentials = Credentials::read_bundle(&path)?;
        let endpoints = credentials.endpoints();
        if endpoints.is_empty() {
            let path = path.as_ref().display();
            let words = format!("{path} has no endpoints. Name nodes with `Client::connect`.");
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
        let is_address =
            |it: &String| it.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if endpoints.is_empty() || !endpoints.iter().all(is_address) {
            let words = format!("{endpoints:?} are no addresses. Name nodes, each as host:port.");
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
        let (waker, thread) = started.map_err(|why| {
            let words = format!("The client cannot start: {why}. Free some resources.");
            Error::rejected("lost", words)
        })?;
        let line = Some((calls, Mutex::new(waker)));
        Ok(Client { line, thread: Some(thread), process: std::process::id(), timeout: TIMEOUT })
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
        Call::new(self, name, self.timeout, Some)
    }

    /// Puts a key. Its outcome is the key's new revision.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<'_, u64> {
        Call::new(self, "put", self.timeout, |it| it.result.as_u64())
            .with(key.as_ref())
            .with(value.as_ref())
    }

    /// Deletes a key. Its outcome is the revision of that; 0: there was none.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<'_, u64> {
        Call::new(self, "delete", self.timeout, |it| it.result.as_u64()).with(key.as_ref())
    }

    /// Gets a key; `None` if it is absent.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<'_, Option<Item>> {
        Call::new(self, "get", self.timeout, Item::found).with(key.as_ref())
    }

    /// Lists keys in their order, all of one revision, held in memory. Waits for all pages.
    pub fn list(&self, keys: &Keys) -> Result<Listing> {
        Listing::read(self, keys, keys.timeout.unwrap_or(self.timeout))
    }

    /// How the answering node is: maps `node`, `gateway`, `consensus`, `log` and `machine`.
    pub fn status(&self) -> Call<'_, Answer> {
        self.call("status")
    }

    pub(crate) fn submit(&self, message: Message) {
        if self.is_inherited() {
            let words = "This process was forked. Make a client of its own here.";
            return message.end(Some(Failure::new("lost", Retry::Never, words)));
        }
        let Some((calls, waker)) = &self.line else {
            return;
        };
        let _ = calls.send(message); // where the thread has ended, the call says so
        let waker = waker.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = waker.send("", zmq::DONTWAIT); // a pipe that is full has woken it already
    }

    /// In a forked child: the thread is the parent's, and so are the sockets.
    fn is_inherited(&self) -> bool {
        std::process::id() != self.process
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if self.is_inherited() {
            // To wait for the thread, or to close what it holds, would be for ever.
            return std::mem::forget((self.line.take(), self.thread.take()));
        }
        let Some((calls, waker)) = self.line.take() else {
            return;
        };
        drop(calls); // that tells the thread to end
        let waker = waker.into_inner().unwrap_or_else(PoisonError::into_inner);
        let _ = waker.send("", zmq::DONTWAIT);
        if let Some(thread) = self.thread.take() {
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
