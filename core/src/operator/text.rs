//! Prepares text for an operator: the headings of errors, and the characters that must be escaped.

use std::borrow::Cow;

use crate::handler::adapt::{PERMANENT, UNAVAILABLE};

/// Returns a stored error without the words that Einmal put before it. A panic is noted at the end instead.
#[must_use]
pub fn error_heading(error: &str) -> Cow<'_, str> {
    let mut error = Cow::from(error);
    if error.contains(PERMANENT) || error.contains(UNAVAILABLE) {
        let links: Vec<_> = error.split(": ").collect();
        let unmarked: Vec<_> = without_marks(&links).collect();
        error = unmarked.join(": ").into();
    }
    match error.strip_prefix("the handler panicked: ") {
        Some(text) => format!("{text} (the handler panicked)").into(),
        None => error,
    }
}

/// Works like [`error_heading`] on an error and its causes, outermost first.
pub fn error_chain(chain: &[String]) -> impl Iterator<Item = Cow<'_, str>> {
    without_marks(chain).map(error_heading)
}

/// Omits the links that `permanent()` and `unavailable()` add, unless no error follows them.
fn without_marks<T: AsRef<str>>(chain: &[T]) -> impl Iterator<Item = &str> {
    let links = chain.iter().map(T::as_ref);
    let causes = links.clone().skip(1).chain([""]);
    links
        .zip(causes)
        .filter(|(link, cause)| cause.is_empty() || ![PERMANENT, UNAVAILABLE].contains(link))
        .map(|(link, _)| link)
}

/// Returns whether `c` is invisible ("unseen") on a screen: it is a control character, changes the text direction,
/// has no width, or looks like a space. Two IDs that differ only in such characters would look identical.
#[doc(alias = "is_invisible")]
#[must_use]
pub fn is_unseen(c: char) -> bool {
    let is_invisible = matches!(
        c,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{180e}' | '\u{200b}'..='\u{200f}'
            | '\u{2060}'..='\u{206f}' | '\u{202a}'..='\u{202e}' | '\u{3164}' | '\u{feff}' | '\u{ffa0}'
            | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}'
    );
    c.is_control() || is_invisible || (c.is_whitespace() && c != ' ')
}
