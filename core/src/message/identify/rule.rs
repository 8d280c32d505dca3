//! [`IdRule`], a description of where a consumer finds message IDs, which a later run can compare with its own.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{IdSource, Identify, MissingIdPolicy};

/// It is stored, so neither its field names nor the texts below may change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdRule {
    /// The locations in the order in which they are tried, or `None` if a function of the user is among them.
    locations: Option<Vec<String>>,
    per_topic: bool,
    normalized: bool,
}

impl IdRule {
    pub(crate) fn new(identify: &Identify) -> Self {
        let fallback = match identify.missing {
            MissingIdPolicy::Position => describe(&IdSource::Position),
            MissingIdPolicy::Content => Some("the content".to_owned()),
            MissingIdPolicy::AtLeastOnce => Some("the delivery".to_owned()),
            MissingIdPolicy::DeadLetter | MissingIdPolicy::Fail => None,
        };
        // A release can add to the default locations, without changing an ID.
        let sources = match identify.uses_format_id {
            true => vec![Some("the default locations".to_owned())],
            false => identify.sources.iter().map(describe).collect(),
        };
        let locations = sources.into_iter().chain(fallback.map(Some)).collect();
        Self { locations, per_topic: identify.per_topic, normalized: identify.normalized }
    }

    /// Returns whether a message can get another ID than under `previous`. Adding or removing the last locations
    /// changes only which messages have an ID at all.
    pub(crate) fn changes_ids_of(&self, previous: &Self) -> bool {
        let Some((new, old)) = self.locations.as_ref().zip(previous.locations.as_ref()) else { return false };
        (self.per_topic, self.normalized) != (previous.per_topic, previous.normalized)
            || new.iter().zip(old).any(|(new, old)| new != old)
    }
}

fn describe(source: &IdSource) -> Option<String> {
    Some(match source {
        IdSource::CloudEvents => "the CloudEvents attributes".to_owned(),
        IdSource::Header(name) | IdSource::DebeziumOutbox(name) => {
            format!("the header `{}`", name.to_ascii_lowercase())
        }
        IdSource::MassTransit => "the MassTransit envelope".to_owned(),
        IdSource::JsonPointer(pointer) => format!("the field `{pointer}`"),
        IdSource::JsonFields(pointers) => format!("the fields `{}`", pointers.join("`, `")),
        IdSource::RecordKey => "the record key".to_owned(),
        IdSource::Position => "the position".to_owned(),
        IdSource::Custom(_) | IdSource::Lookup(_) | IdSource::Decoded(..) => return None,
    })
}

impl fmt::Display for IdRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.locations.as_deref().unwrap_or_default().join(" or "))?;
        let options = [(self.per_topic, " (`per_topic`)"), (self.normalized, " (`normalized`)")];
        options.into_iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, name)| f.write_str(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_can_give_another_id_is_a_change() {
        let header = || IdSource::header("id");
        let field = || IdSource::json_pointer("/id");
        let stored = r#"{"locations": ["the header `id`"], "per_topic": false, "normalized": false}"#;
        let previous: IdRule = serde_json::from_str(stored).unwrap();
        for (identify, is_change) in [
            (Identify::new([IdSource::header("ID")]), false),
            (Identify::new([header(), field()]), false),
            (Identify::new([header()]).or(MissingIdPolicy::Content), false),
            (Identify::new([IdSource::custom(|_| None)]), false),
            (Identify::new([field()]), true),
            (Identify::new([field(), header()]), true),
            (Identify::new([header()]).per_topic(), true),
            (Identify::new([header()]).normalized(), true),
            (Identify::default(), true),
        ] {
            let rule = IdRule::new(&identify);
            assert_eq!(
                [rule.changes_ids_of(&previous), previous.changes_ids_of(&rule)],
                [is_change; 2],
                "{rule:?}"
            );
        }
    }
}
