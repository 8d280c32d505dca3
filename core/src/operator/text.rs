//! Prepares text for an operator: the headings of errors, and the characters that must be escaped.

use std::borrow::Cow;

/// What `permanent()` and `unavailable()` put before an error.
const PREFIXES: [&str; 2] = ["the handler failed with a permanent error: ", "a dependency is unavailable: "];

/// Returns a stored error without the words that Einmal put before it. A panic is noted at the end instead.
#[must_use]
pub fn error_heading(mut error: &str) -> Cow<'_, str> {
    while let Some(rest) = PREFIXES.iter().find_map(|prefix| error.strip_prefix(prefix))
        && !rest.is_empty()
    {
        error = rest;
    }
    match error.strip_prefix("the handler panicked: ") {
        Some(text) => format!("{text} (the handler panicked)").into(),
        None => error.into(),
    }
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
