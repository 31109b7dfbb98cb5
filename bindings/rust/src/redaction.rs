//! Keeps a secret out of error messages when it was given in place of a path or an address.

const BYTES_MAX: usize = 255;
const BASE64_RUN_MIN: usize = 40;

/// The text, or a placeholder if it resembles a key file, an encoded key or `user:password@host`.
pub(crate) fn redact(text: impl ToString) -> String {
    let text = text.to_string();
    let has_base64 = text
        .split(|it: char| !(it.is_ascii_alphanumeric() || it == '+' || it == '/'))
        .any(|run| run.len() >= BASE64_RUN_MIN && run.contains(char::is_uppercase));
    let has_password = text.split_once(':').is_some_and(|(_, rest)| rest.contains('@'));
    if text.len() > BYTES_MAX || text.contains("-----") || has_base64 || has_password {
        return "<redacted>".into();
    }
    text
}
