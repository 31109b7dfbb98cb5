use std::time::Duration;

use rmpv::Value;

use super::Client;
use crate::error::Error;
use crate::waiting::Latch;

extern "C" {
    fn fork() -> i32;
    fn waitpid(child: i32, status: *mut i32, options: i32) -> i32;
    fn _exit(status: i32) -> !;
}

/// The thread and the sockets are the parent's: neither a call nor the end may wait for them.
#[test]
fn a_forked_child_is_refused_and_ends() {
    let kv = Client::connect_insecure(["127.0.0.1:1"]).unwrap();
    unsafe {
        let child = fork();
        if child == 0 {
            let outcome = kv.get("k").wait();
            drop(kv);
            let is_lost = matches!(outcome, Err(Error::Rejected(it)) if it.code == "lost");
            _exit(i32::from(!is_lost));
        }
        let mut status = -1;
        assert_eq!((waitpid(child, &mut status, 0), status), (child, 0));
    }
}

/// Returns the id and the first operation of the next message that has one of this name.
fn expect(node: &zmq::Socket, name: &str) -> (Value, Value) {
    loop {
        let frames = node.recv_multipart(0).unwrap();
        let message = rmpv::decode::read_value(&mut &frames[1][..]).unwrap();
        if message[6][0][0].as_str() == Some(name) {
            return (message[1].clone(), message[6][0].clone());
        }
    }
}

#[test]
fn a_dropped_watch_withdraws_its_poll() {
    let node = zmq::Context::new().socket(zmq::ROUTER).unwrap();
    node.set_rcvtimeo(60_000).unwrap();
    node.bind("tcp://127.0.0.1:*").unwrap();
    let address = node.get_last_endpoint().unwrap().unwrap().replace("tcp://", "");
    let kv = Client::connect_insecure([address]).unwrap();
    let mut watch = kv.watch("k").lazily(Some(1), Latch::default());
    assert_eq!(watch.next_timeout(Duration::ZERO), Ok(None));
    let (poll, _) = expect(&node, "watch");
    drop(watch);
    assert_eq!(expect(&node, "withdraw").1[1], poll);
}
