//! Parsing and validation of certificates, trust files, key files and bundles.
//!
//! Only data signed by the certificate authority (CA) is trusted. Comments in the files are
//! ignored. Times are Unix seconds.

use std::fs;
use std::io::Read;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crypto_secretbox::aead::Aead;
use crypto_secretbox::{KeyInit, XSalsa20Poly1305};
use ed25519_dalek::{Signature, VerifyingKey};
use rmpv::Value;

use crate::credential_source::CredentialSource;
use crate::error::{Error, Failure, Result, Retry};
use crate::redaction::redact;
use crate::wire::bytes;

const CERTIFICATE_BYTES_MAX: u64 = 4096;
const TRUST_BYTES_MAX: u64 = 64 * 1024;
const BUNDLE_BYTES_MAX: u64 = 64 * 1024;
const SIGNATURE_BYTES: usize = 64;
const NONCE_BYTES: usize = 24;

pub(crate) type Key = [u8; 32];

/// A client's certificate and key, and the server keys that it trusts.
///
/// The client reloads the files when they change, so rotating them needs no restart.
#[derive(Clone)]
pub struct Credentials {
    authorities: Vec<Authority>,
    pub(crate) server_keys: Vec<Key>,
    pub(crate) public_key: Key,
    pub(crate) secret_key: Key,
    /// The certificate text that is sent to nodes.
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

    /// Like [`read_bundle`](Self::read_bundle), but decrypts the key with `passphrase`.
    pub fn read_locked_bundle(bundle: impl AsRef<Path>, passphrase: &str) -> Result<Self> {
        let path = bundle.as_ref();
        check_not_empty(&[path])?;
        let path_or_text = path.to_string_lossy();
        // Text in UTF-16 has null bytes, which no path has.
        if path_or_text.contains("-----BEGIN ") || path_or_text.contains('\0') {
            let name = "the bundle text";
            return Self::parse_bundle(decode(path_or_text.as_bytes(), name)?, name, passphrase);
        }
        let source = CredentialSource::new(&[path], passphrase);
        check_permissions(path)?;
        let parsed = Self::parse_bundle(&read(path, BUNDLE_BYTES_MAX)?, &path_or_text, passphrase)?;
        Ok(Credentials { source, ..parsed })
    }

    fn parse_bundle(text: &str, name: &str, passphrase: &str) -> Result<Self> {
        let message = "not a valid bundle (expected a certificate followed by a key); \
             create one with `dkvctl certs client NAME --bundle FILE`";
        let missing = || in_file(name)(message);
        let (certificate, rest) = take_block(text, "DKV CERTIFICATE").ok_or_else(missing)?;
        let (key, trust) = take_block(rest, "DKV SECRET KEY").ok_or_else(missing)?;
        let endpoints = endpoints(text).map_err(in_file(name))?;
        let names = [name; 3].map(String::from);
        let checked = Self::check([trust.into(), certificate, key], names, passphrase)?;
        Ok(Credentials { endpoints, ..checked })
    }

    /// Returns the bundle's `host:port` endpoints. Empty if read from separate files.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    /// Reads the trust, certificate and key files. The key must not be encrypted.
    ///
    /// # Errors
    ///
    /// `credentials` if a file is unreadable, invalid or expired, or if other users can read the
    /// key. `bad_request` if a path is empty.
    pub fn read(
        trust: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self> {
        Self::read_locked(trust, certificate, key, "")
    }

    /// Like [`read`](Self::read), but decrypts the key with `passphrase`.
    pub fn read_locked(
        trust: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        passphrase: &str,
    ) -> Result<Self> {
        let trust = trust.as_ref();
        let certificate = certificate.as_ref();
        let key = key.as_ref();
        check_not_empty(&[trust, certificate, key])?;
        let source = CredentialSource::new(&[trust, certificate, key], passphrase);
        check_permissions(key)?;
        let texts = [
            read(trust, TRUST_BYTES_MAX)?,
            read(certificate, CERTIFICATE_BYTES_MAX)?,
            read(key, TRUST_BYTES_MAX)?,
        ];
        let names = [trust, certificate, key].map(|it| it.display().to_string());
        Ok(Credentials { source, ..Self::check(texts.map(String::into_bytes), names, passphrase)? })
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

    /// Checks the certificate that the node at `address` has presented on a connection with `key`.
    pub(crate) fn verify_server(
        &self,
        text: &[u8],
        key: &Key,
        address: &str,
    ) -> std::result::Result<(), Failure> {
        let failure = |code: &str, problem: &str| {
            Failure::new(code, Retry::Never, format!("server certificate of {address}: {problem}"))
        };
        let server = parse_server_certificate(text, &self.authorities, key)
            .map_err(|problem| failure("certificate_refused", problem))?;
        // The real time cannot be earlier than the time of issue, whatever the local clock says.
        let now = unix_time().max(server.serial / 1000);
        let remedy = "run `dkvctl certs renew` and update the node's files";
        match validity_problem(&server, now, remedy) {
            Some(problem) => Err(failure("certificate_expired", &problem)),
            None => Ok(()),
        }
    }

    /// Validates the contents of the trust, certificate and key files. `names` are used in errors.
    fn check(texts: [Vec<u8>; 3], names: [String; 3], passphrase: &str) -> Result<Self> {
        let [trust, certificate, key] = texts;
        let [trust_name, certificate_name, key_name] = names;
        let (authorities, server_keys) = parse_trust(&trust).map_err(in_file(&trust_name))?;
        let client_certificate = parse_client_certificate(&certificate, &authorities)
            .map_err(in_file(&certificate_name))?;
        let remedy = "renew it with `dkvctl certs renew NAME` and replace this file";
        if let Some(problem) = validity_problem(&client_certificate, unix_time(), remedy) {
            return Err(credentials_error(format!("{certificate_name}: {problem}")));
        }
        let secret_key = parse_secret_key(&key, passphrase).map_err(in_file(&key_name))?;
        let public_key = client_certificate.curve_key;
        if x25519_dalek::x25519(secret_key, x25519_dalek::X25519_BASEPOINT_BYTES) != public_key {
            return Err(credentials_error(format!(
                "{key_name}: private key does not match the certificate in {certificate_name}"
            )));
        }
        Ok(Credentials {
            authorities,
            server_keys,
            public_key,
            secret_key,
            certificate,
            endpoints: vec![],
            source: CredentialSource::default(),
        })
    }
}

#[derive(Clone)]
struct Authority {
    key: Key,
    valid: RangeInclusive<u64>,
}

struct Certificate {
    issuer: Authority,
    curve_key: Key,
    role: String,
    valid: RangeInclusive<u64>,
    serial: u64,
}

fn unix_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs())
}

fn credentials_error(message: impl Into<String>) -> Error {
    Error::rejected("credentials", message)
}

/// The error is a message that `in_file` prefixes with the file name.
type ParseResult<T> = std::result::Result<T, &'static str>;

const CORRUPT: &str = "file is corrupt; replace it with a fresh copy";

fn in_file(file: &str) -> impl Fn(&'static str) -> Error + '_ {
    move |message| credentials_error(format!("{file}: {message}"))
}

fn read(path: &Path, bytes_max: u64) -> Result<String> {
    let mut bytes = Vec::new();
    let read_start = |file: fs::File| file.take(bytes_max + 1).read_to_end(&mut bytes);
    fs::File::open(path).and_then(read_start).map_err(|error| {
        credentials_error(format!("cannot read {}: {error}", redact(path.display())))
    })?;
    if bytes.len() as u64 > bytes_max {
        return Err(credentials_error(format!(
            "{} is too large (over {bytes_max} bytes); check that it is the right file",
            path.display()
        )));
    }
    decode(&bytes, &path.to_string_lossy()).map(String::from)
}

/// Returns the text without a byte order mark. UTF-16 may be valid UTF-8, but has null bytes.
fn decode<'a>(bytes: &'a [u8], name: &str) -> Result<&'a str> {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}')),
        _ => Err(credentials_error(format!(
            "{name} is not UTF-8 text; convert it to UTF-8 if it is in another encoding, such as \
             the UTF-16 of Windows PowerShell's `>`"
        ))),
    }
}

/// An empty path usually comes from a variable that is not set.
fn check_not_empty(paths: &[&Path]) -> Result<()> {
    if paths.iter().any(|it| it.as_os_str().is_empty()) {
        let reason = "missing or empty credentials; pass either a bundle, or all of the trust, \
            certificate and key files. For a cluster that runs with --insecure, use \
            `Client::connect_insecure`";
        return Err(Error::rejected("bad_request", reason));
    }
    Ok(())
}

#[cfg(unix)]
fn check_permissions(path: &Path) -> Result<()> {
    use std::os::unix::fs::MetadataExt;
    // A root-owned file may be group-readable, because that is how container orchestrators mount
    // secrets.
    let forbidden = |owner| if owner == 0 { 0o037 } else { 0o077 };
    let is_exposed = fs::metadata(path).is_ok_and(|it| it.mode() & forbidden(it.uid()) != 0);
    let path = path.to_string_lossy();
    match is_exposed {
        true => Err(credentials_error(format!(
            "{path} contains a private key but is accessible to other users; run `chmod 600 {}`",
            quote_for_shell(&path)
        ))),
        false => Ok(()),
    }
}

#[cfg(unix)]
fn quote_for_shell(path: &str) -> String {
    match path.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it)) {
        true => path.into(),
        false => format!("'{}'", path.replace('\'', r"'\''")),
    }
}

#[cfg(not(unix))]
fn check_permissions(_: &Path) -> Result<()> {
    Ok(())
}

/// Returns the next block with this label, and the remaining text.
fn take_block<'a>(text: &'a str, label: &str) -> Option<(Vec<u8>, &'a str)> {
    let begin = format!("-----BEGIN {label}-----");
    let end = format!("-----END {label}-----");
    let (base64, rest) = text.split_once(&begin)?.1.split_once(&end)?;
    Some((format!("{begin}{base64}{end}\n").into(), rest))
}

/// The addresses in a bundle's line `endpoints:`, if it has one.
fn endpoints(text: &str) -> ParseResult<Vec<String>> {
    let mut lines = text.lines().filter_map(|it| it.trim_start().strip_prefix("endpoints:"));
    let line = lines.next().unwrap_or_default().replace(',', " ");
    match lines.next() {
        None => Ok(line.split_whitespace().map(String::from).collect()),
        Some(_) => {
            Err("multiple `endpoints:` lines; list all endpoints on one line, separated by commas")
        }
    }
}

/// Returns the label and decoded bytes of every PEM-style block.
fn blocks(text: &[u8]) -> ParseResult<Vec<(String, Vec<u8>)>> {
    let text = String::from_utf8_lossy(text);
    let mut rest: &str = &text;
    let mut found = Vec::new();
    while let Some((_, after)) = rest.split_once("-----BEGIN ") {
        let (label, after) = after.split_once("-----").ok_or(CORRUPT)?;
        let end = format!("-----END {label}-----");
        let (base64, after) = after.split_once(&end).ok_or(CORRUPT)?;
        let base64: String = base64.split_whitespace().collect();
        found.push((label.to_string(), STANDARD.decode(base64).map_err(|_| CORRUPT)?));
        rest = after;
    }
    Ok(found)
}

/// Returns the only block in `text`. Fails with `message` if the block count or label is wrong.
fn single_block(text: &[u8], expected_label: &str, message: &'static str) -> ParseResult<Vec<u8>> {
    match <[_; 1]>::try_from(blocks(text)?) {
        Ok([(label, block)]) if label == expected_label => Ok(block),
        _ => Err(message),
    }
}

/// Decodes an array that holds the format version followed by `N` fields.
fn fields<const N: usize>(version: u64, mut body: &[u8]) -> ParseResult<[Value; N]> {
    let value = rmpv::decode::read_value_with_max_depth(&mut body, 16).map_err(|_| CORRUPT)?;
    let Value::Array(mut array) = value else {
        return Err(CORRUPT);
    };
    if array.first().and_then(Value::as_u64) != Some(version) {
        return Err(CORRUPT);
    }
    array.remove(0);
    array.try_into().map_err(|_| CORRUPT)
}

fn parse_key(value: Value) -> ParseResult<Key> {
    bytes(value).and_then(|it| it.try_into().ok()).ok_or(CORRUPT)
}

fn int(value: &Value) -> ParseResult<u64> {
    value.as_u64().ok_or(CORRUPT)
}

/// Verifies a block's signature, and returns the one of `authorities` that has made it.
fn find_signer(block: &[u8], purpose: &[u8], authorities: &[Authority]) -> ParseResult<Authority> {
    let (signature, body) = block.split_at_checked(SIGNATURE_BYTES).ok_or(CORRUPT)?;
    let signature = Signature::from_slice(signature).map_err(|_| CORRUPT)?;
    let message = [purpose, body].concat();
    let has_signed = |authority: &&Authority| {
        let key = VerifyingKey::from_bytes(&authority.key);
        key.is_ok_and(|it| it.verify_strict(&message, &signature).is_ok())
    };
    authorities.iter().find(has_signed).cloned().ok_or(
        "certificate is not signed by the trusted CA; \
         it belongs to another cluster or has been modified",
    )
}

/// Parses a CA block, which is self-signed.
fn parse_authority(block: &[u8]) -> ParseResult<Authority> {
    let [key, not_before, not_after] = fields(1, block.get(SIGNATURE_BYTES..).ok_or(CORRUPT)?)?;
    let authority = Authority { key: parse_key(key)?, valid: int(&not_before)?..=int(&not_after)? };
    find_signer(block, b"dkv authority 1\0", &[authority])
}

fn parse_certificate(block: &[u8], authorities: &[Authority]) -> ParseResult<Certificate> {
    let body = block.get(SIGNATURE_BYTES..).ok_or(CORRUPT)?;
    let issuer = find_signer(block, b"dkv certificate 2\0", authorities)?;
    let [_name, curve_key, role, not_before, not_after, serial] = fields(2, body)?;
    Ok(Certificate {
        issuer,
        curve_key: parse_key(curve_key)?,
        role: role.as_str().ok_or(CORRUPT)?.to_string(),
        valid: int(&not_before)?..=int(&not_after)?,
        serial: int(&serial)?,
    })
}

/// Returns the CAs, and the pinned server keys, newest first. The dates of a pin do not matter.
fn parse_trust(text: &[u8]) -> ParseResult<(Vec<Authority>, Vec<Key>)> {
    let blocks = blocks(text)?;
    let with_label = |expected_label: &'static str| {
        blocks.iter().filter(move |(label, _)| label == expected_label)
    };
    let authorities = with_label("DKV AUTHORITY").map(|(_, block)| parse_authority(block));
    let authorities = authorities.collect::<ParseResult<Vec<_>>>()?;
    if authorities.is_empty() {
        return Err("the CA certificate (DKV AUTHORITY block) is missing");
    }
    let mut servers = Vec::new();
    for (_, block) in with_label("DKV CERTIFICATE") {
        let server = parse_certificate(block, &authorities)?;
        if server.role == "server" {
            servers.push(server);
        }
    }
    if servers.is_empty() {
        return Err("server certificate is missing; \
                    run `dkvctl certs server`, then distribute the new trust file or bundle");
    }
    servers.sort_by_key(|it| std::cmp::Reverse(it.serial));
    Ok((authorities, servers.iter().map(|it| it.curve_key).collect()))
}

/// Returns why a certificate or its CA is not valid at `now`, unless both are.
fn validity_problem(certificate: &Certificate, now: u64, remedy: &str) -> Option<String> {
    let ask = "ask the cluster's administrator for new credentials";
    let periods = [
        ("CA certificate", &certificate.issuer.valid, ask),
        ("certificate", &certificate.valid, remedy),
    ];
    let (subject, valid, remedy) = periods.into_iter().find(|(_, it, _)| !it.contains(&now))?;
    Some(if now < *valid.start() {
        let date = format_date(*valid.start());
        format!("{subject} is not valid before {date}; check the system clock")
    } else {
        format!("{subject} expired on {}; {remedy}", format_date(*valid.end()))
    })
}

fn format_date(seconds: u64) -> String {
    // SAFETY: a zeroed `tm` is valid, and both pointers outlive the call.
    let utc = unsafe {
        let mut utc: libc::tm = std::mem::zeroed();
        libc::gmtime_r(&(seconds as libc::time_t), &mut utc);
        utc
    };
    format!("{}-{:02}-{:02}", i64::from(utc.tm_year) + 1900, utc.tm_mon + 1, utc.tm_mday)
}

fn parse_certificate_text(text: &[u8], authorities: &[Authority]) -> ParseResult<Certificate> {
    let message = "expected exactly one DKV CERTIFICATE block and no other blocks";
    parse_certificate(&single_block(text, "DKV CERTIFICATE", message)?, authorities)
}

/// Parses a certificate, and checks that it has a client role.
fn parse_client_certificate(text: &[u8], authorities: &[Authority]) -> ParseResult<Certificate> {
    let certificate = parse_certificate_text(text, authorities)?;
    match certificate.role.as_str() {
        "node" | "server" => Err("not a client certificate; issue one with `dkvctl certs client`"),
        _ => Ok(certificate),
    }
}

/// Parses a certificate, and checks that it was issued for this server key.
fn parse_server_certificate(
    text: &[u8],
    authorities: &[Authority],
    key: &Key,
) -> ParseResult<Certificate> {
    let certificate = parse_certificate_text(text, authorities)?;
    match certificate.role == "server" && certificate.curve_key == *key {
        true => Ok(certificate),
        false => Err("not issued for the node's server key; check the node's files"),
    }
}

/// Parses a key file, decrypting it if necessary.
fn parse_secret_key(text: &[u8], passphrase: &str) -> ParseResult<Key> {
    let message = "not a dkv private key file (expected exactly one DKV SECRET KEY block)";
    let [kind, ops, memory, salt, key_data] =
        fields(1, &single_block(text, "DKV SECRET KEY", message)?)?;
    if kind.as_str() != Some("curve") {
        return Err(
            "wrong type of private key; use the key that was issued with the client certificate",
        );
    }
    match int(&ops)? {
        0 => parse_key(key_data),
        ops => decrypt_key(ops, int(&memory)?, salt, key_data, passphrase),
    }
}

fn decrypt_key(
    ops: u64,
    memory: u64,
    salt: Value,
    key_data: Value,
    passphrase: &str,
) -> ParseResult<Key> {
    if passphrase.is_empty() {
        return Err("private key is encrypted, but no passphrase was provided");
    }
    let (salt, key_data) = bytes(salt).zip(bytes(key_data)).ok_or(CORRUPT)?;
    let (nonce, key_data) = key_data.split_at_checked(NONCE_BYTES).ok_or(CORRUPT)?;
    let (Ok(ops), Ok(blocks)) = (u32::try_from(ops), u32::try_from(memory / 1024)) else {
        return Err(CORRUPT);
    };
    let cost = argon2::Params::new(blocks, ops, 1, Some(32)).map_err(|_| CORRUPT)?;
    let argon = argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, cost);
    let mut derived = Key::default();
    argon.hash_password_into(passphrase.as_bytes(), &salt, &mut derived).map_err(|error| {
        match error {
            argon2::Error::OutOfMemory => "not enough memory to decrypt the private key",
            _ => CORRUPT,
        }
    })?;
    let cipher = XSalsa20Poly1305::new((&derived).into());
    let plaintext = cipher.decrypt(nonce.into(), key_data);
    let plaintext = plaintext.map_err(|_| "cannot decrypt the private key: wrong passphrase")?;
    plaintext.try_into().map_err(|_| CORRUPT)
}

#[cfg(all(test, unix))]
#[path = "credentials_test.rs"]
mod tests;
