//! Matches routing keys as a topic exchange does.

/// Returns whether `key` matches `pattern`, in which `*` stands for one word and `#` for any number of words.
pub(super) fn matches(pattern: &str, key: &str) -> bool {
    let mut pattern = words(pattern);
    let mut key = words(key);
    // Only the last `#` ever needs to take more words, so no key causes exponential work.
    let mut after_hash = None;
    loop {
        let expected = pattern.next();
        if expected == Some("#") {
            after_hash = Some((pattern.clone(), key.clone()));
            continue;
        }
        match (expected, key.next()) {
            (None, None) => return true,
            (Some(expected), Some(word)) if expected == "*" || expected == word => {}
            _ => {
                let Some((pattern_rest, key_rest)) = &mut after_hash else { return false };
                if key_rest.next().is_none() {
                    return false;
                }
                (pattern, key) = (pattern_rest.clone(), key_rest.clone());
            }
        }
    }
}

/// An empty text has no words, although `a.` has two.
fn words(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.split('.').skip(usize::from(text.is_empty()))
}
