//! Users' text, for whoever shows it to an operator.

/// Whether `c` must be spelled out to be seen: a terminal obeys it, it turns the line around, or it looks like nothing or a space.
/// Two ids that differ only in these would look alike.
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
