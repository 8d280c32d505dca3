//! How a client gets into its server, in the same words for every adapter and store.

pub mod address;
mod password;
mod tls;

pub use password::{NoPassword, Password};
pub use tls::{Roots, Tls};

/// `text` without the white space and the byte order mark that a file leaves around it.
#[must_use]
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// The same, and without the quotes that an env file leaves.
#[must_use]
pub fn unquoted(text: &str) -> &str {
    let text = trimmed(text);
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}
