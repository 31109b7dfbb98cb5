//! Bundles and rights.

use std::time::{SystemTime, UNIX_EPOCH};

use dkv::{Client, Credentials, Error};

use crate::{cluster, given, PATIENCE};

fn writer() -> Client {
    let credentials = Credentials::read_bundle(given("DKV_WRITER_BUNDLE")).unwrap();
    Client::connect(given("DKV_ENDPOINTS").split(','), credentials).unwrap().with_timeout(PATIENCE)
}

#[track_caller]
fn assert_denied(kv: &Client, key: &str) {
    assert_eq!(kv.put(key, "v").wait().unwrap_err().code(), "denied");
    let read = kv.get(key).wait();
    assert!(matches!(&read, Err(Error::Rejected(it)) if it.code == "denied"), "{read:?}");
}

#[test]
fn a_bundle_is_all_that_it_takes() {
    let (_turn, kv) = cluster();
    assert!(kv.put("bundled", "v").wait().unwrap() > 0);
    let bare = Client::from_bundle(given("DKV_WRITER_BUNDLE"));
    assert!(bare.is_err_and(|it| it.to_string().contains("has no endpoints")));
}

#[test]
fn a_missing_grant_and_a_revoked_key_are_denied() {
    let ((_turn, admin), kv) = (cluster(), writer());
    admin.call("access_grant").with("app").with("app/".as_bytes()).with(true).wait().unwrap();
    kv.put("app/k", "v").wait().unwrap();
    assert_denied(&kv, "k");
    assert_eq!(kv.lock("other").acquire().unwrap_err().code(), "denied");
    assert_eq!(kv.watch("k").start().unwrap_err().code(), "denied");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    admin.call("access_revoke").with("app").with((now + 1) * 1000).with(now + 3600).wait().unwrap();
    assert_denied(&kv, "app/k");
    assert_denied(&writer(), "app/k");
}
