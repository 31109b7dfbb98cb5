//! Resolves a host name in a background thread.
//!
//! libzmq would resolve names on its I/O thread, where an unresponsive DNS server would block the
//! traffic to every node.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct Resolver {
    address: String,
    /// Whether the host is an IP address, so that nothing has to be looked up.
    is_ip_literal: bool,
    resolved: Option<SocketAddr>,
    lookup: Option<Receiver<Option<SocketAddr>>>,
}

impl Resolver {
    pub fn new(address: &str) -> Self {
        let resolved = address.parse().ok();
        let is_ip_literal = resolved.is_some();
        let mut resolver =
            Resolver { address: address.into(), is_ip_literal, resolved, lookup: None };
        resolver.start_lookup();
        resolver
    }

    /// Returns whether the host is an IP address, to which libzmq can reconnect on its own.
    pub fn is_ip_literal(&self) -> bool {
        self.is_ip_literal
    }

    pub fn is_resolving(&self) -> bool {
        self.lookup.is_some()
    }

    /// Starts a lookup unless one is running. If it fails, the previous address is kept.
    pub fn start_lookup(&mut self) {
        if self.is_ip_literal || self.lookup.is_some() {
            return;
        }
        let (sender, lookup) = channel();
        let address = self.address.clone();
        let thread = thread::Builder::new().name("dkv-resolver".into());
        if thread.spawn(move || sender.send(look_up(&address))).is_ok() {
            self.lookup = Some(lookup);
        }
    }

    /// Returns the address to connect to, or `None` during a lookup or if the host is unknown.
    pub fn resolved_address(&mut self) -> Option<SocketAddr> {
        if let Some(lookup) = &self.lookup {
            match lookup.try_recv() {
                Err(TryRecvError::Empty) => return None,
                Ok(found) => self.resolved = found.or(self.resolved),
                Err(TryRecvError::Disconnected) => {}
            }
            self.lookup = None;
        }
        self.resolved
    }
}

/// Resolves a host. If it has several addresses, prefers the first that accepts a connection.
fn look_up(address: &str) -> Option<SocketAddr> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let candidates: Vec<_> = (host, port.parse().ok()?).to_socket_addrs().ok()?.collect();
    let accepts_connection =
        |it: &&SocketAddr| TcpStream::connect_timeout(it, PROBE_TIMEOUT).is_ok();
    let first = candidates.first();
    let found = if candidates.len() > 1 {
        candidates.iter().find(accepts_connection).or(first)
    } else {
        first
    };
    found.copied()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use super::*;

    fn resolve(resolver: &mut Resolver) -> Option<SocketAddr> {
        let until = Instant::now() + Duration::from_secs(20);
        while resolver.is_resolving() && Instant::now() < until {
            resolver.resolved_address();
            thread::yield_now();
        }
        resolver.resolved_address()
    }

    #[test]
    fn an_ip_address_needs_no_lookup() {
        for address in ["10.0.0.1:3000", "[::1]:3000"] {
            let mut resolver = Resolver::new(address);
            assert_eq!(resolver.resolved_address(), address.parse().ok());
            assert!(resolver.is_ip_literal());
        }
    }

    #[test]
    fn a_host_name_resolves_to_a_reachable_address() {
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = node.local_addr().unwrap();
        let mut resolver = Resolver::new(&format!("localhost:{}", address.port()));
        assert!(!resolver.is_ip_literal());
        assert_eq!(resolve(&mut resolver), Some(address));
        resolver.address = "no-such-host.invalid:1".into();
        resolver.start_lookup();
        // A failed lookup keeps the previous address.
        assert_eq!(resolve(&mut resolver), Some(address));
    }

    #[test]
    fn malformed_addresses_do_not_resolve() {
        for address in ["", "$HOST:3000", "host", "host:port"] {
            assert_eq!(resolve(&mut Resolver::new(address)), None, "{address}");
        }
    }
}
