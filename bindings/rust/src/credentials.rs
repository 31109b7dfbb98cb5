//! Certificates, the trust file, key files and bundles: what a client shows, and whom it believes.
//!
//! Owns the reading and checking of these files. It never opens a socket, and believes nothing that
//! is not signed by the authority: the comments of a file are for people. Times are Unix seconds.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use base64::engine::general_purpose::STANDARD;
use base64::Engine;
use crypto_secretbox::aead::Aead;
use crypto_secretbox::{KeyInit, XSalsa20Poly1305};
use ed25519_dalek::{Signature, VerifyingKey};
use rmpv::Value;

use crate::credential_source::CredentialSource;
use crate::error::{Error, Result};
use crate::redaction::redact;
use crate::wire::bytes;

const CERTIFICATE_BYTES_MAX: u64 = 4096;
const TRUST_BYTES_MAX: u64 = 64 * 1024;
const BUNDLE_BYTES_MAX: u64 = 64 * 1024;
const SIGNATURE_BYTES: usize = 64;
const NONCE_BYTES: usize = 24;

type Key = [u8; 32];

/// Who the client is, and whom it trusts. A client reads the files again when a node refuses
/// their old content, so it needs no restart after they were renewed or replaced.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) server_keys: Vec<Key>,
    pub(crate) public_key: Key,
    pub(crate) secret_key: Key,
    /// Its text, as `present` wants it.
    pub(crate) certificate: Vec<u8>,
    endpoints: Vec<String>,
    source: CredentialSource,
}

impl Credentials {
    /// Reads a bundle (`NAME.dkvkey`), with the checks and errors of [`read`](Self::read).
    /// `bundle` is its path, or its text.
    pub fn read_bundle(bundle: impl AsRef<Path>) -> Result<Self> {
        Self::read_locked_bundle(bundle, "")
    }

    /// The same, where `passphrase` may be needed to unlock the key.
    pub fn read_locked_bundle(bundle: impl AsRef<Path>, passphrase: &str) -> Result<Self> {
        let path = bundle.as_ref();
        let given = path.to_string_lossy();
        if given.contains("-----BEGIN ") {
            return Self::parse_bundle(&given, "the bundle text", passphrase);
        }
        let source = CredentialSource::new(&[path], passphrase);
        private(path)?;
        let text = read(path, BUNDLE_BYTES_MAX)?;
        let parsed = Self::parse_bundle(&String::from_utf8_lossy(&text), &given, passphrase)?;
        Ok(Credentials { source, ..parsed })
    }

    fn parse_bundle(text: &str, name: &str, passphrase: &str) -> Result<Self> {
        let words =
            "it is damaged, or no bundle: it needs a certificate, then a key. Copy it again.";
        let missing = || named(name)(words);
        let (certificate, rest) = take(text, "DKV CERTIFICATE").ok_or_else(missing)?;
        let (key, trust) = take(rest, "DKV SECRET KEY").ok_or_else(missing)?;
        let endpoints = endpoints(text).map_err(named(name))?;
        let names = ["trust", "certificate", "key"].map(|it| format!("The {it} in {name}"));
        let checked = Self::check([trust.into(), certificate, key], names, passphrase)?;
        Ok(Credentials { endpoints, ..checked })
    }

    /// The nodes that the bundle names, each `host:port`. Empty without a bundle.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    /// Reads the three files; the key must not be locked. All errors are `Rejected` with the code
    /// `credentials`, and say what to do.
    pub fn read(
        trust: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self> {
        Self::read_locked(trust, certificate, key, "")
    }

    /// The same, where `passphrase` may be needed to unlock the key.
    pub fn read_locked(
        trust: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        passphrase: &str,
    ) -> Result<Self> {
        let (trust, certificate, key) = (trust.as_ref(), certificate.as_ref(), key.as_ref());
        let source = CredentialSource::new(&[trust, certificate, key], passphrase);
        private(key)?;
        let texts = [
            read(trust, TRUST_BYTES_MAX)?,
            read(certificate, CERTIFICATE_BYTES_MAX)?,
            read(key, TRUST_BYTES_MAX)?,
        ];
        let names = [trust, certificate, key].map(|it| it.display().to_string());
        Ok(Credentials { source, ..Self::check(texts, names, passphrase)? })
    }

    /// Reads the files if they have changed, and returns whether the credentials are new. They stay
    /// as they are while a file is missing or invalid.
    pub(crate) fn reload(&mut self, now: Instant) -> bool {
        if !self.source.begin_reload(now) {
            return false;
        }
        let passphrase = &self.source.passphrase;
        let read = match self.source.paths.as_slice() {
            [bundle] => Self::read_locked_bundle(bundle, passphrase),
            [trust, certificate, key] => Self::read_locked(trust, certificate, key, passphrase),
            _ => return false,
        };
        read.map(|new| *self = new).is_ok()
    }

    /// Checks the texts of trust, certificate and key. Errors call them by `names`.
    fn check(texts: [Vec<u8>; 3], names: [String; 3], passphrase: &str) -> Result<Self> {
        let [trust, certificate, key] = texts;
        let [trust_name, certificate_name, key_name] = names;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs());
        let (authority, server_keys) = trusted(&trust, now).map_err(named(&trust_name))?;
        let own = presentable(&certificate, &authority, now).map_err(named(&certificate_name))?;
        let secret_key = secret(&key, passphrase).map_err(named(&key_name))?;
        let public_key = own.curve_key;
        if x25519_dalek::x25519(secret_key, x25519_dalek::X25519_BASEPOINT_BYTES) != public_key {
            return Err(refusal(format!("{key_name} is not the certificate's key.")));
        }
        Ok(Credentials {
            server_keys,
            public_key,
            secret_key,
            certificate,
            endpoints: vec![],
            source: CredentialSource::default(),
        })
    }
}

struct Certificate {
    curve_key: Key,
    role: String,
    valid: RangeInclusive<u64>,
    serial: u64,
}

fn refusal(words: impl Into<String>) -> Error {
    Error::rejected("credentials", words)
}

/// Why a text is refused: the words, to follow the name of the file.
type Refused<T> = std::result::Result<T, &'static str>;

const DAMAGED: &str = "it is damaged. Copy it again from where it was made.";

fn named(file: &str) -> impl Fn(&'static str) -> Error + '_ {
    move |words| refusal(format!("{file}: {words}"))
}

fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let text = fs::read(path)
        .map_err(|error| refusal(format!("Cannot read {}: {error}.", redact(path.display()))))?;
    if text.len() as u64 > bytes_max {
        return Err(refusal(format!("{} is too long to be what it should be.", path.display())));
    }
    Ok(text)
}

#[cfg(unix)]
fn private(path: &Path) -> Result<()> {
    use std::os::unix::fs::MetadataExt;
    // If root owns the file, its group may read it: that is how orchestrators give a secret to one
    // service.
    let forbidden = |owner| if owner == 0 { 0o037 } else { 0o077 };
    let open = fs::metadata(path).is_ok_and(|it| it.mode() & forbidden(it.uid()) != 0);
    let path = path.display();
    match open {
        true => Err(refusal(format!("Others can read {path}. Run: chmod 600 {path}"))),
        false => Ok(()),
    }
}

#[cfg(not(unix))]
fn private(_: &Path) -> Result<()> {
    Ok(())
}

/// The text of the next block with this label, and what follows it.
fn take<'a>(text: &'a str, label: &str) -> Option<(Vec<u8>, &'a str)> {
    let (begin, end) = (format!("-----BEGIN {label}-----"), format!("-----END {label}-----"));
    let (base64, rest) = text.split_once(&begin)?.1.split_once(&end)?;
    Some((format!("{begin}{base64}{end}\n").into(), rest))
}

/// The addresses in a bundle's line `endpoints:`, if it has one.
fn endpoints(text: &str) -> Refused<Vec<String>> {
    let mut lines = text.lines().filter_map(|it| it.strip_prefix("endpoints:"));
    let line = lines.next().unwrap_or_default().replace(',', " ");
    match lines.next() {
        None => Ok(line.split_whitespace().map(String::from).collect()),
        Some(_) => Err("it has more than one line `endpoints:`. Keep one."),
    }
}

/// Label and bytes of every block.
fn blocks(text: &[u8]) -> Refused<Vec<(String, Vec<u8>)>> {
    let text = String::from_utf8_lossy(text);
    let mut rest: &str = &text;
    let mut found = Vec::new();
    while let Some((_, after)) = rest.split_once("-----BEGIN ") {
        let (label, after) = after.split_once("-----").ok_or(DAMAGED)?;
        let end = format!("-----END {label}-----");
        let (base64, after) = after.split_once(&end).ok_or(DAMAGED)?;
        let base64: String = base64.split_whitespace().collect();
        found.push((label.to_string(), STANDARD.decode(base64).map_err(|_| DAMAGED)?));
        rest = after;
    }
    Ok(found)
}

/// The bytes of a text's only block, which has this label; else these words.
fn only(text: &[u8], wanted: &str, words: &'static str) -> Refused<Vec<u8>> {
    match <[_; 1]>::try_from(blocks(text)?) {
        Ok([(label, block)]) if label == wanted => Ok(block),
        _ => Err(words),
    }
}

/// The fields after the version in an array of `N + 1`.
fn fields<const N: usize>(mut body: &[u8]) -> Refused<[Value; N]> {
    let value = rmpv::decode::read_value_with_max_depth(&mut body, 16).map_err(|_| DAMAGED)?;
    let Value::Array(mut array) = value else {
        return Err(DAMAGED);
    };
    if array.first().and_then(Value::as_u64) != Some(1) {
        return Err(DAMAGED);
    }
    array.remove(0);
    array.try_into().map_err(|_| DAMAGED)
}

fn key(value: Value) -> Refused<Key> {
    bytes(value).and_then(|it| it.try_into().ok()).ok_or(DAMAGED)
}

fn int(value: &Value) -> Refused<u64> {
    value.as_u64().ok_or(DAMAGED)
}

/// What was signed, if it was.
fn signed<'a>(block: &'a [u8], purpose: &[u8], signer: &Key) -> Refused<&'a [u8]> {
    let (signature, body) = block.split_at_checked(SIGNATURE_BYTES).ok_or(DAMAGED)?;
    let signature = Signature::from_slice(signature).map_err(|_| DAMAGED)?;
    let signer = VerifyingKey::from_bytes(signer).map_err(|_| DAMAGED)?;
    match signer.verify_strict(&[purpose, body].concat(), &signature) {
        Ok(()) => Ok(body),
        Err(_) => Err("a signature does not fit: it is another authority's, or damaged."),
    }
}

/// The authority proves its own block: the key is in the body that it signs.
fn authority(block: &[u8], now: u64) -> Refused<Key> {
    let [signer, from, to] = fields(block.get(SIGNATURE_BYTES..).ok_or(DAMAGED)?)?;
    let signer = key(signer)?;
    signed(block, b"dkv authority 1\0", &signer)?;
    match (int(&from)?..=int(&to)?).contains(&now) {
        true => Ok(signer),
        false => Err("its authority is not valid now. Check this machine's clock."),
    }
}

fn certificate(block: &[u8], authority: &Key) -> Refused<Certificate> {
    let body = signed(block, b"dkv certificate 1\0", authority)?;
    let [_name, curve_key, role, from, to, serial] = fields(body)?;
    Ok(Certificate {
        curve_key: key(curve_key)?,
        role: role.as_str().ok_or(DAMAGED)?.to_string(),
        valid: int(&from)?..=int(&to)?,
        serial: int(&serial)?,
    })
}

/// The authority, and the Curve keys of its servers, newest first.
fn trusted(text: &[u8], now: u64) -> Refused<(Key, Vec<Key>)> {
    let blocks = blocks(text)?;
    let of = |wanted: &'static str| blocks.iter().filter(move |(label, _)| label == wanted);
    let (Some((_, first)), 1) = (of("DKV AUTHORITY").next(), of("DKV AUTHORITY").count()) else {
        return Err("it must have exactly one block DKV AUTHORITY.");
    };
    let authority = authority(first, now)?;
    let mut servers = Vec::new();
    for (_, block) in of("DKV CERTIFICATE") {
        let server = certificate(block, &authority)?;
        if server.role == "server" && server.valid.contains(&now) {
            servers.push(server);
        }
    }
    if servers.is_empty() {
        return Err("it has no server certificate that is valid now.");
    }
    servers.sort_by_key(|it| std::cmp::Reverse(it.serial));
    Ok((authority, servers.iter().map(|it| it.curve_key).collect()))
}

/// The one certificate of a text, such as a client may show.
fn presentable(text: &[u8], authority: &Key, now: u64) -> Refused<Certificate> {
    let words = "it must have exactly one block DKV CERTIFICATE.";
    let own = certificate(&only(text, "DKV CERTIFICATE", words)?, authority)?;
    if now < *own.valid.start() {
        return Err("it is not valid yet. Check this machine's clock.");
    }
    if now > *own.valid.end() {
        return Err("it has expired. Ask for a new one.");
    }
    match own.role.as_str() {
        "node" | "server" => Err("it is not a client's. Use one made for a client."),
        _ => Ok(own),
    }
}

/// The secret key in a key file's text.
fn secret(text: &[u8], passphrase: &str) -> Refused<Key> {
    let words = "it is not a key file: it must have one block DKV SECRET KEY.";
    let [kind, ops, memory, salt, sealed] = fields(&only(text, "DKV SECRET KEY", words)?)?;
    if kind.as_str() != Some("curve") {
        return Err("it is not a client's key.");
    }
    match int(&ops)? {
        0 => key(sealed),
        ops => unlock(ops, int(&memory)?, salt, sealed, passphrase),
    }
}

fn unlock(ops: u64, memory: u64, salt: Value, sealed: Value, passphrase: &str) -> Refused<Key> {
    if passphrase.is_empty() {
        return Err("it is locked. Give its passphrase.");
    }
    let (salt, sealed) = bytes(salt).zip(bytes(sealed)).ok_or(DAMAGED)?;
    let (nonce, sealed) = sealed.split_at_checked(NONCE_BYTES).ok_or(DAMAGED)?;
    let (Ok(ops), Ok(blocks)) = (u32::try_from(ops), u32::try_from(memory / 1024)) else {
        return Err(DAMAGED);
    };
    let cost = argon2::Params::new(blocks, ops, 1, Some(32)).map_err(|_| DAMAGED)?;
    let argon = argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, cost);
    let mut derived = Key::default();
    argon.hash_password_into(passphrase.as_bytes(), &salt, &mut derived).map_err(|_| DAMAGED)?;
    let sealer = XSalsa20Poly1305::new((&derived).into());
    let opened = sealer.decrypt(nonce.into(), sealed);
    let opened = opened.map_err(|_| "the passphrase does not open it.")?;
    opened.try_into().map_err(|_| DAMAGED)
}

#[cfg(all(test, unix))]
#[path = "credentials_test.rs"]
mod tests;
