//! Turns an error and its `source()` chain into text. Every user error that reaches a log, a health issue or a dead letter
//! goes through here, and loses the secrets in its URLs.

use std::error::Error;
use std::fmt;

use super::without_secrets;
use crate::logs::escape::escaped;

/// The maximum length of a stored failure message, in bytes. Longer messages are truncated.
pub const MAX_REASON_LEN: usize = 512;

/// The maximum number of causes that are followed, because a `source()` chain can be cyclic.
const MAX_DEPTH: usize = 256;
const SEPARATOR: &str = ": ";
pub(crate) const ELLIPSIS: &str = " … ";

/// The text of an error with all its causes, outermost first: `charging the card: connection refused`.
///
/// A cause that an outer error already prints is not repeated. Einmal applies this to every error that it is given as an
/// [`Error`]. Use it yourself where a function only asks for `Display`, such as
/// [`Undelivered::failed`](crate::relay::Undelivered::failed) or [`Failure::reject`](crate::Failure::reject).
///
/// ```
/// #[derive(Debug, thiserror::Error)]
/// #[error("charging the card")]
/// struct Charge(#[source] std::io::Error);
///
/// let error = Charge(std::io::ErrorKind::ConnectionRefused.into());
/// assert_eq!(einmal::ErrorChain::new(&error).to_string(), "charging the card: connection refused");
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ErrorChain {
    /// The error and its causes, outermost first.
    pub(crate) parts: Vec<String>,
}

impl ErrorChain {
    /// The text of `error` and its causes.
    pub fn new(error: &(dyn Error + '_)) -> Self {
        Self::default().caused_by(error)
    }

    /// The text of an error that only implements `Display`. It uses the alternate form (`{:#}`), in which `anyhow`
    /// and `eyre` print their causes.
    pub fn from_display(error: &(impl fmt::Display + ?Sized)) -> Self {
        Self { parts: vec![without_secrets(format!("{error:#}"))] }
    }

    /// Appends `error` and its causes.
    pub fn caused_by(self, error: &(dyn Error + '_)) -> Self {
        let causes = std::iter::successors(error.source(), |&cause| cause.source()).take(MAX_DEPTH);
        causes.fold(self.then(error.to_string()), |chain, cause| chain.then(cause.to_string()))
    }

    /// The text in at most [`MAX_REASON_LEN`] bytes, as a store or a dead letter retains it. A longer text loses its middle,
    /// so that both the outermost context and the root cause remain.
    #[must_use]
    pub fn shortened(&self) -> String {
        let Some((root, context)) = self.parts.split_last() else { return String::new() };
        if context.is_empty() {
            return without_middle(root, MAX_REASON_LEN);
        }
        let context = context.join(SEPARATOR);
        let available = MAX_REASON_LEN - SEPARATOR.len();
        let root = without_middle(root, available - context.len().min(available / 3));
        format!("{}{SEPARATOR}{root}", without_middle(&context, available - root.len()))
    }

    /// Appends `cause`, unless the text already contains it.
    pub(crate) fn then(mut self, cause: String) -> Self {
        let cause = without_secrets(cause);
        let text = cause.trim();
        let known = self.parts.join(SEPARATOR);
        // Einmal's errors escape the causes that they quote.
        if !text.is_empty() && !has_phrase(&known, text) && !has_phrase(&known, &escaped(text).to_string()) {
            self.parts.retain(|part| !part.is_empty());
            self.parts.push(cause);
        }
        self
    }
}

impl fmt::Display for ErrorChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parts.join(SEPARATOR))
    }
}

/// Whether `text` contains `phrase` as whole words. For example, "order 14045" does not contain "404".
fn has_phrase(text: &str, phrase: &str) -> bool {
    text.match_indices(phrase).any(|(at, _)| {
        let before = text.get(..at).unwrap_or_default();
        let after = text.get(at + phrase.len()..).unwrap_or_default();
        !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric)
    })
}

pub(crate) fn without_middle(text: &str, max_len: usize) -> String {
    if text.len() <= max_len {
        return text.to_owned();
    }
    let available = max_len.saturating_sub(ELLIPSIS.len());
    let head = text.get(..text.floor_char_boundary(available / 2)).unwrap_or_default();
    let tail = text.get(text.ceil_char_boundary(text.len() - (available - head.len()))..).unwrap_or_default();
    format!("{head}{ELLIPSIS}{tail}")
}
