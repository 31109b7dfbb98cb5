use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signer, SigningKey};
use rmpv::Value;

use super::{Credentials, Key};
use crate::error::Result;
use crate::wire::pack;

const CA_KEY: Key = [1; 32];
const OTHER_CA_KEY: Key = [2; 32];
const SECRET: Key = [3; 32];
const SERVER: Key = [4; 32];
const FAR_FUTURE: u64 = 1 << 40;
/// `SECRET`, encrypted by libsodium with the passphrase "sésame", two passes and 64 KiB.
const ENCRYPTED_KEY: &str = "\
-----BEGIN DKV SECRET KEY-----
lgGlY3VydmUCzgABAADEEMMU0/zch1eOSOBvaw9N/mbESGeebr77JN2T9kpmHgtd
tvq8Xdp+/4J0X27xXXsdw/swMf+tts1DAlI0LDPusjuaLnnKQZVUGTaM6gmnH7/s
A0w+rNIpPadt+w==
-----END DKV SECRET KEY-----
";

fn block(label: &str, bytes: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(bytes))
}

fn signed(authority: Key, kind: &str, fields: Vec<Value>) -> String {
    let purpose = format!("dkv {kind} {}\0", fields[0]);
    let body = pack(fields);
    let message = [purpose.as_bytes(), &body].concat();
    let signature = SigningKey::from_bytes(&authority).sign(&message).to_bytes();
    block(&format!("DKV {}", kind.to_uppercase()), &[&signature[..], &body].concat())
}

fn certificate(authority: Key, role: &str, key: Key, until: u64) -> String {
    let name = "app".into();
    let key = key[..].into();
    let fields = vec![2.into(), name, key, role.into(), 0.into(), until.into(), 1.into()];
    signed(authority, "certificate", fields)
}

fn client_certificate(authority: Key, until: u64) -> String {
    let public = x25519_dalek::x25519(SECRET, x25519_dalek::X25519_BASEPOINT_BYTES);
    certificate(authority, "writer", public, until)
}

fn key(secret: Key) -> String {
    let salt = Value::Binary(vec![]);
    let fields = vec![1.into(), "curve".into(), 0.into(), 0.into(), salt, secret[..].into()];
    block("DKV SECRET KEY", &pack(fields))
}

fn trust() -> String {
    let public = SigningKey::from_bytes(&CA_KEY).verifying_key().to_bytes();
    let fields = vec![1.into(), public[..].into(), 0.into(), FAR_FUTURE.into()];
    signed(CA_KEY, "authority", fields) + &certificate(CA_KEY, "server", SERVER, FAR_FUTURE)
}

fn valid_bundle() -> String {
    client_certificate(CA_KEY, FAR_FUTURE) + &key(SECRET) + &trust()
}

/// Reads a bundle with this text and mode. Also returns the file's owner.
fn read(text: impl AsRef<[u8]>, mode: u32) -> (Result<Credentials>, u32) {
    let path = std::env::temp_dir().join(format!("dkv-test-{}.dkvkey", fastrand::u64(..)));
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    let read = (Credentials::read_bundle(&path), fs::metadata(&path).unwrap().uid());
    fs::remove_file(path).unwrap();
    read
}

#[track_caller]
fn assert_rejected(text: &str, reason: &str) {
    let message = read(text, 0o600).0.err().expect("it is refused").to_string();
    assert!(message.starts_with("credentials") && message.contains(".dkvkey"), "{message}");
    assert!(message.contains(reason), "{message}");
}

#[test]
fn a_bundle_contains_credentials_and_optional_endpoints() {
    let text = format!("# endpoints: no:1\nendpoints: a:1, [::1]:2\r\n{}", valid_bundle());
    let credentials = read(&text, 0o600).0.unwrap();
    assert_eq!(credentials.endpoints(), ["a:1", "[::1]:2"]);
    assert_eq!((credentials.secret_key, credentials.server_keys), (SECRET, vec![SERVER]));
    assert_eq!(credentials.certificate, client_certificate(CA_KEY, FAR_FUTURE).as_bytes());
    assert!(read(valid_bundle(), 0o600).0.unwrap().endpoints().is_empty());
}

#[test]
fn an_encrypted_key_needs_its_passphrase() {
    let text = client_certificate(CA_KEY, FAR_FUTURE) + ENCRYPTED_KEY + &trust();
    let unlock = |passphrase| Credentials::read_locked_bundle(&text, passphrase);
    assert_eq!(unlock("sésame").unwrap().secret_key, SECRET);
    let message = unlock("sesame").err().expect("it is refused").to_string();
    assert!(message.contains("wrong passphrase"), "{message}");
    assert_rejected(&text, "no passphrase was provided");
}

#[test]
fn a_bundle_may_be_group_readable_only_if_root_owns_it() {
    assert!(read(valid_bundle(), 0o644).0.is_err_and(|it| it.to_string().contains("chmod 600")));
    let (outcome, owner) = read(valid_bundle(), 0o640);
    assert_eq!(outcome.is_ok(), owner == 0);
}

#[test]
fn a_bundle_may_have_a_byte_order_mark_crlf_or_indentation() {
    let plain = format!("endpoints: a:1\n{}", valid_bundle());
    let indented = format!(" \t{}", plain.replace('\n', "\n \t"));
    for text in [format!("\u{feff}{plain}"), plain.replace('\n', "\r\n"), indented] {
        assert_eq!(read(&text, 0o600).0.unwrap().endpoints(), ["a:1"]);
        assert_eq!(Credentials::read_bundle(&text).unwrap().endpoints(), ["a:1"]);
    }
}

#[test]
fn another_encoding_is_named_as_the_cause() {
    for mark in ["\u{feff}", ""] {
        let text = format!("{mark}{}", valid_bundle());
        let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for outcome in [read(&utf16, 0o600).0, Credentials::read_bundle(OsStr::from_bytes(&utf16))]
        {
            let message = outcome.err().expect("it is refused").to_string();
            assert!(message.contains("is not UTF-8 text"), "{message}");
        }
    }
}

#[test]
fn an_endless_file_is_refused() {
    let message = super::read("/dev/zero".as_ref(), 4096).unwrap_err().to_string();
    assert!(message.contains("too large (over 4096 bytes)"), "{message}");
}

#[test]
fn the_advised_command_works_for_any_path() {
    let path = std::env::temp_dir().join(format!("dkv-test-{} Ada's $app", fastrand::u64(..)));
    fs::write(&path, valid_bundle()).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    let message = Credentials::read_bundle(&path).err().expect("it is refused").to_string();
    Command::new("sh").arg("-c").arg(message.split('`').nth(1).unwrap()).status().unwrap();
    let outcome = Credentials::read_bundle(&path);
    fs::remove_file(path).unwrap();
    assert!(outcome.is_ok(), "{message}");
}

#[test]
fn invalid_bundles_are_rejected() {
    let valid_bundle = valid_bundle();
    assert_rejected(&("endpoints: a:1\n".repeat(2) + &valid_bundle), "multiple `endpoints:` lines");
    assert_rejected(&(client_certificate(CA_KEY, FAR_FUTURE) + &trust()), "followed by a key");
    assert_rejected(
        &(client_certificate(CA_KEY, FAR_FUTURE) + &key([9; 32]) + &trust()),
        "does not match the certificate",
    );
    assert_rejected(
        &(client_certificate(OTHER_CA_KEY, FAR_FUTURE) + &key(SECRET) + &trust()),
        "not signed by the trusted CA",
    );
    assert_rejected(
        &(client_certificate(CA_KEY, 1) + &key(SECRET) + &trust()),
        "certificate expired on 1970-01-01",
    );
    assert_rejected(&("#".repeat(64 * 1024) + &valid_bundle), "too large (over 65536 bytes)");
    for length in (0..valid_bundle.len() - 1).step_by(7) {
        assert_rejected(&valid_bundle[..length], "");
    }
}
