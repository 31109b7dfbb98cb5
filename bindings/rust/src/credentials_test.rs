use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use base64::engine::general_purpose::STANDARD;
use base64::Engine;
use ed25519_dalek::{Signer, SigningKey};
use rmpv::Value;

use super::{Credentials, Key};
use crate::error::Result;
use crate::wire::pack;

const OURS: Key = [1; 32];
const THEIRS: Key = [2; 32];
const SECRET: Key = [3; 32];
const SERVER: Key = [4; 32];
const FOR_EVER: u64 = 1 << 40;

fn block(label: &str, bytes: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(bytes))
}

fn signed(authority: Key, what: &str, fields: Vec<Value>) -> String {
    let body = pack(fields);
    let message = [format!("dkv {what} 1\0").as_bytes(), &body].concat();
    let signature = SigningKey::from_bytes(&authority).sign(&message).to_bytes();
    block(&format!("DKV {}", what.to_uppercase()), &[&signature[..], &body].concat())
}

fn certificate(authority: Key, role: &str, key: Key, until: u64) -> String {
    let (name, key) = ("app".into(), key[..].into());
    let fields = vec![1.into(), name, key, role.into(), 0.into(), until.into(), 1.into()];
    signed(authority, "certificate", fields)
}

fn own(authority: Key, until: u64) -> String {
    let public = x25519_dalek::x25519(SECRET, x25519_dalek::X25519_BASEPOINT_BYTES);
    certificate(authority, "writer", public, until)
}

fn key(secret: Key) -> String {
    let salt = Value::Binary(vec![]);
    let fields = vec![1.into(), "curve".into(), 0.into(), 0.into(), salt, secret[..].into()];
    block("DKV SECRET KEY", &pack(fields))
}

fn trust() -> String {
    let public = SigningKey::from_bytes(&OURS).verifying_key().to_bytes();
    let fields = vec![1.into(), public[..].into(), 0.into(), FOR_EVER.into()];
    signed(OURS, "authority", fields) + &certificate(OURS, "server", SERVER, FOR_EVER)
}

fn whole() -> String {
    own(OURS, FOR_EVER) + &key(SECRET) + &trust()
}

/// Reads a bundle with this text and mode. Also returns the file's owner.
fn read(text: &str, mode: u32) -> (Result<Credentials>, u32) {
    let path = std::env::temp_dir().join(format!("dkv-test-{}.dkvkey", fastrand::u64(..)));
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    let read = (Credentials::read_bundle(&path), fs::metadata(&path).unwrap().uid());
    fs::remove_file(path).unwrap();
    read
}

#[track_caller]
fn refused(text: &str, why: &str) {
    let words = read(text, 0o600).0.err().expect("it is refused").to_string();
    assert!(words.starts_with("credentials") && words.contains(".dkvkey"), "{words}");
    assert!(words.contains(why), "{words}");
}

#[test]
fn a_bundle_has_the_three_files_and_perhaps_endpoints() {
    let text = format!("# endpoints: no:1\nendpoints: a:1, [::1]:2\r\n{}", whole());
    let it = read(&text, 0o600).0.unwrap();
    assert_eq!(it.endpoints(), ["a:1", "[::1]:2"]);
    assert_eq!((it.secret_key, it.server_keys), (SECRET, vec![SERVER]));
    assert_eq!(it.certificate, own(OURS, FOR_EVER).as_bytes());
    assert!(read(&whole(), 0o600).0.unwrap().endpoints().is_empty());
}

#[test]
fn only_the_owner_and_the_group_of_root_may_read_a_bundle() {
    assert!(read(&whole(), 0o644).0.is_err_and(|it| it.to_string().contains("chmod 600")));
    let (outcome, owner) = read(&whole(), 0o640);
    assert_eq!(outcome.is_ok(), owner == 0);
}

#[test]
fn a_bundle_is_checked_like_three_files() {
    let whole = whole();
    refused(&("endpoints: a:1\n".repeat(2) + &whole), "more than one line");
    refused(&(own(OURS, FOR_EVER) + &trust()), "then a key");
    refused(&(own(OURS, FOR_EVER) + &key([9; 32]) + &trust()), "not the certificate's key");
    refused(&(own(THEIRS, FOR_EVER) + &key(SECRET) + &trust()), "another authority's");
    refused(&(own(OURS, 1) + &key(SECRET) + &trust()), "expired");
    refused(&("#".repeat(64 * 1024) + &whole), "too long");
    for length in (0..whole.len() - 1).step_by(7) {
        refused(&whole[..length], "");
    }
}
