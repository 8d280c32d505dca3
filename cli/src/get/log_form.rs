//! Reads a message's name as a log line shows it: `key="SCOPE/ID"`, with or without the name and the quotes, or a
//! relay's `id=UUID`.

use einmal::{DedupKey, MessageId, Scope};

/// The maximum number of slashes at which a text is split.
const MAX_SPLITS: usize = 4;

/// Returns the keys that `text` can stand for. A scope and an ID can both contain slashes, so there may be several.
pub(super) fn keys(text: &str) -> Vec<DedupKey> {
    let text = text.trim();
    let text = text.strip_prefix("key=").unwrap_or(text);
    let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    // Einmal escapes a key, and the subscriber may escape it again.
    let once = unescape(text);
    let twice = unescape(&once);
    let mut spellings = vec![text.to_owned(), once, twice];
    spellings.dedup();
    spellings.iter().flat_map(|spelling| splits(spelling)).collect()
}

pub(super) fn id(text: &str) -> Option<MessageId> {
    MessageId::new(text.trim().strip_prefix("id=")?).ok()
}

fn splits(text: &str) -> impl Iterator<Item = DedupKey> {
    text.match_indices('/').take(MAX_SPLITS).filter_map(|(slash, _)| {
        let scope = Scope::stored(text.get(..slash)?)?;
        Some(DedupKey::new(scope, MessageId::new(text.get(slash + 1..)?).ok()?))
    })
}

/// Removes the backslash before each quote and backslash.
fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        let escaped =
            if char == '\\' { chars.next_if(|next| matches!(next, '\\' | '"' | '\'')) } else { None };
        plain.push(escaped.unwrap_or(char));
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_found_in_each_spelling_of_a_log_line() {
        for (scope, id) in [("orders", "p1"), ("webhook:shop/", "a/b"), ("orders", r#"o'k "x"\"#)] {
            let key = DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap());
            let shown = key.to_string();
            for text in [format!("key={shown:?}"), format!("key={shown}"), format!("{shown:?}"), shown] {
                assert!(keys(&text).contains(&key), "{text}");
            }
        }
        assert!(keys("p1").is_empty());
    }
}
