//! The rules for topics, filters and other strings. A broker disconnects a client that breaks them.

use einmal::InvalidSetting;

pub(crate) fn is_valid_text(text: &str) -> bool {
    let is_noncharacter = |code: u32| (0xFDD0..=0xFDEF).contains(&code) || code & 0xFFFE == 0xFFFE;
    text.len() <= usize::from(u16::MAX)
        && !text.contains(|c: char| c.is_control() || is_noncharacter(c.into()))
}

pub(crate) fn check_text(field: &'static str, text: &str) -> Result<(), InvalidSetting> {
    if text.is_empty() || !is_valid_text(text) {
        return Err(InvalidSetting::new(field, "must have 1 to 65,535 bytes, and no control character"));
    }
    Ok(())
}

pub(crate) fn check(field: &'static str, topic: &str) -> Result<(), InvalidSetting> {
    if !rumqttc::valid_topic(topic) {
        return Err(InvalidSetting::new(field, "must be a topic without the wildcards `+` and `#`"));
    }
    check_text(field, topic)
}

pub(crate) fn check_filter(filter: &str) -> Result<(), InvalidSetting> {
    check_text("filter", filter)?;
    if !rumqttc::valid_filter(filter) {
        let problem =
            format!("may have `+` only as a whole level, and `#` only as the last level, unlike {filter:?}");
        return Err(InvalidSetting::new("filter", problem));
    }
    Ok(())
}

/// Returns `false` only if `filter` can't have selected `topic`. Brokers give their own meanings to a leading `$`.
pub(crate) fn may_match(filter: &str, topic: &str) -> bool {
    filter.starts_with('$') || rumqttc::matches(topic, filter)
}
