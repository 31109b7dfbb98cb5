//! Tests bundles and permissions.

use std::time::{SystemTime, UNIX_EPOCH};

use dkv::{Client, Credentials, Error};

use crate::{TIMEOUT, env_var, exclusive_cluster};

fn writer() -> Client {
    let credentials = Credentials::read_bundle(env_var("DKV_WRITER_BUNDLE")).unwrap();
    Client::connect(env_var("DKV_ENDPOINTS").split(','), credentials).unwrap().with_timeout(TIMEOUT)
}

#[track_caller]
fn assert_denied(kv: &Client, key: &str) {
    assert_eq!(kv.put(key, "v").wait().unwrap_err().code(), "denied");
    let read = kv.get(key).wait();
    std::assert_matches!(read, Err(Error::Rejected(it)) if it.code == "denied");
}

#[test]
fn a_bundle_is_enough_to_connect() {
    let (_guard, kv) = exclusive_cluster();
    assert!(kv.put("bundled", "v").wait().unwrap().mod_revision > 0);
    let without_endpoints = Client::from_bundle(env_var("DKV_WRITER_BUNDLE"));
    assert!(without_endpoints.is_err_and(|it| it.to_string().contains("has no endpoints")));
}

#[test]
fn a_missing_grant_and_a_revoked_key_are_denied() {
    let (_guard, admin) = exclusive_cluster();
    let kv = writer();
    let grant = admin.call("access_role_grant").with("@app");
    grant.with("app/".as_bytes()).with("app0".as_bytes()).with(true).wait().unwrap();
    kv.put("app/k", "v").wait().unwrap();
    assert_denied(&kv, "k");
    assert_eq!(kv.lock("other").acquire().unwrap_err().code(), "denied");
    assert_eq!(kv.watch("k").start().unwrap_err().code(), "denied");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    admin.call("access_revoke").with("app").with((now + 1) * 1000).with(now + 3600).wait().unwrap();
    assert_denied(&kv, "app/k");
    assert_denied(&writer(), "app/k");
}
