//! The rules for topics, filters and other strings. A broker disconnects a client that breaks them.

use einmal::InvalidSetting;
use rumqttc::ConnAck;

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

pub(crate) const SHARING_RISK: &str = "a shared subscription can lose messages: Mosquitto forgets it at a restart, and \
    a broker may keep giving messages to a retired member";
pub(crate) const SHARING_FIX: &str = "give each worker its own topics instead";

/// `$queue/` is EMQX's shared subscription without a group name.
pub(crate) fn is_shared(filter: &str) -> bool {
    filter.starts_with("$share/") || filter.starts_with("$queue/")
}

/// Returns the problem if the broker has announced that it can't serve `filter`. RabbitMQ would still grant it, as a
/// literal topic.
pub(crate) fn unsupported(filter: &str, response: &ConnAck) -> Option<String> {
    let available = response.properties.as_ref()?.shared_subscription_available?;
    (available == 0 && filter.starts_with("$share/"))
        .then(|| format!("the MQTT broker has no shared subscriptions, so {filter:?} receives nothing"))
}
