//! Validates and matches subjects, and the names that become part of subjects.

use einmal::InvalidSetting;

pub(crate) fn check_name(field: &'static str, name: &str) -> Result<(), InvalidSetting> {
    if is_token(name) && name.len() <= 255 && !name.contains(['.', '*', '>', '/', '\\']) {
        return Ok(());
    }
    Err(InvalidSetting::new(field, "must have 1 to 255 bytes, without whitespace, `.`, `*`, `>` or slashes"))
}

/// Checks a subject that may have wildcards. A much longer subject would make the server close the connection.
pub(crate) fn check_filter(field: &'static str, filter: &str) -> Result<(), InvalidSetting> {
    if filter.len() <= 1024 && filter.split('.').all(is_token) {
        return Ok(());
    }
    Err(InvalidSetting::new(field, "must have at most 1,024 bytes, and no whitespace or empty part"))
}

/// Checks a subject to publish to. It can come from a message, so it must not address the server's API.
pub(crate) fn check(field: &'static str, subject: &str) -> Result<(), InvalidSetting> {
    if subject.split('.').any(|token| ["*", ">", "$JS", "$SYS"].contains(&token)) {
        return Err(InvalidSetting::new(field, "must be a subject without wildcards, `$JS` or `$SYS`"));
    }
    check_filter(field, subject)
}

fn is_token(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}

/// Returns whether `filter` matches every subject that `other` matches.
pub(crate) fn covers(filter: &str, other: &str) -> bool {
    let mut tokens = other.split('.');
    let accepts = |wanted, token| wanted == token || wanted == ">" || wanted == "*" && token != ">";
    filter.split('.').all(|wanted| tokens.next().is_some_and(|token| accepts(wanted, token)))
        && (filter.rsplit('.').next() == Some(">") || tokens.next().is_none())
}

/// Returns whether any subject matches both filters.
pub(crate) fn overlap(left: &str, right: &str) -> bool {
    let (mut left, mut right) = (left.split('.'), right.split('.'));
    loop {
        match (left.next(), right.next()) {
            (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
            _ => return false,
        }
    }
}
