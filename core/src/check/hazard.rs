//! A [`Hazard`] is a change of a deployment at which Einmal stops, and [`Confirmations`] are the values of
//! `EINMAL_ACCEPT` that let it go on.

use std::time::{Duration, UNIX_EPOCH};

use crate::clock::{Timestamp, format_utc};
use crate::error::InvalidSetting;

const DAY: Duration = Duration::from_hours(24);
/// How long a confirmation is valid after the end of its date.
const VALID_FOR: Duration = Duration::from_hours(3 * 24);

/// What a confirmation permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HazardKind {
    /// A new scope reads a log or queue that another scope has consumed.
    NewScope,
    /// A scope finds its message IDs in another way than before.
    IdRule,
    /// A consumer has run before, but not on this store.
    NewStore,
    /// A consumer reads messages again whose IDs have expired.
    Replay,
    /// A destination's name is in use for another target.
    Target,
    /// The store has lost its data.
    DataLoss,
    /// An embedded store is deleted with its pod.
    NoVolume,
}

/// Users' deployments contain these names, so they must not change.
const KINDS: [(HazardKind, &str); 7] = [
    (HazardKind::NewScope, "new-scope"),
    (HazardKind::IdRule, "id-rule"),
    (HazardKind::NewStore, "new-store"),
    (HazardKind::Replay, "replay"),
    (HazardKind::Target, "target"),
    (HazardKind::DataLoss, "data-loss"),
    (HazardKind::NoVolume, "no-volume"),
];

/// The kinds whose name alone confirms them permanently. Any other would erase evidence at every start.
const MAY_BE_PERMANENT: [HazardKind; 3] = [HazardKind::NewScope, HazardKind::NewStore, HazardKind::NoVolume];

impl HazardKind {
    fn parse(name: &str) -> Option<Self> {
        let name = name.replace('_', "-");
        KINDS.into_iter().find(|(_, known)| name.eq_ignore_ascii_case(known)).map(|(kind, _)| kind)
    }

    fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }
}

/// Something that would lose or repeat messages, unless it is deliberate.
#[derive(Debug)]
pub struct Hazard {
    /// The kind of the change.
    pub kind: HazardKind,
    /// The scope or destination that it concerns.
    pub name: String,
    /// What Einmal saw, and what would follow.
    pub found: String,
    /// Sentences that say how to repair it.
    pub repair: String,
}

impl Hazard {
    /// Returns the text for an error, which ends with the value that confirms the change.
    pub(crate) fn describe(&self, now: Timestamp) -> String {
        let Self { kind, name, found, repair } = self;
        let today: String = format_utc(now).chars().take_while(|c| *c != 'T').collect();
        let permanent = match MAY_BE_PERMANENT.contains(kind) {
            true => {
                format!(" For tests and disposable stores, the value `{}` alone is permanent.", kind.name())
            }
            false => String::new(),
        };
        // Only a service checks the volume.
        let outside = match kind {
            HazardKind::NoVolume => "",
            _ => " Outside a service, pass the value to the builder's `accept`",
        };
        let text = format!(
            "{found}. {repair}. To go on regardless, start with EINMAL_ACCEPT={}:{}:{today}, which is valid for three \
             days.{permanent}{outside}",
            kind.name(),
            encoded(name)
        );
        text.trim_end_matches('.').to_owned()
    }
}

/// Escapes the characters that a shell, a manifest or a list of values would treat specially.
fn encoded(name: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(encode).collect()
}

#[derive(Clone, Debug)]
struct Confirmation {
    kind: HazardKind,
    name: String,
    /// The start of the date, in UTC.
    date: Timestamp,
}

impl Confirmation {
    fn parse(value: &str) -> Option<Self> {
        let (kind, rest) = value.split_once(':')?;
        let (name, date) = rest.rsplit_once(':')?;
        let kind = HazardKind::parse(kind)?;
        let date = humantime::parse_rfc3339(&format!("{date}T00:00:00Z")).ok()?;
        let date = Timestamp::MIN.after(date.duration_since(UNIX_EPOCH).ok()?);
        Some(Self { kind, name: name.to_owned(), date })
    }

    fn is_for(&self, kind: HazardKind, name: &str) -> bool {
        self.kind == kind && (self.name == name || self.name == encoded(name))
    }

    /// The date may begin a day before it does in UTC, in whichever time zone it was written.
    fn is_valid(&self, now: Timestamp) -> bool {
        self.date <= now.after(DAY) && now < self.date.after(DAY + VALID_FOR)
    }
}

/// The changes that an operator has confirmed.
#[derive(Clone, Debug, Default)]
pub struct Confirmations {
    dated: Vec<Confirmation>,
    permanent: Vec<HazardKind>,
}

impl Confirmations {
    /// Reads the values in `text`, which are separated by commas, semicolons or whitespace.
    ///
    /// # Errors
    /// Names `field` and the form of a value.
    pub fn parse(field: &'static str, text: &str) -> Result<Self, InvalidSetting> {
        let values = text.split(|c: char| c.is_whitespace() || ",;'\"".contains(c));
        let mut all = Self::default();
        for value in values.filter(|value| !value.is_empty()) {
            let value = value.trim_start_matches("EINMAL_ACCEPT=");
            match HazardKind::parse(value).filter(|kind| MAY_BE_PERMANENT.contains(kind)) {
                Some(kind) => all.permanent.push(kind),
                None => all.dated.push(Confirmation::parse(value).ok_or_else(|| malformed(field))?),
            }
        }
        Ok(all)
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.dated.extend(other.dated);
        self.permanent.extend(other.permanent);
    }

    /// Returns whether a dated value confirms this change.
    pub(crate) fn permit(&self, kind: HazardKind, name: &str, now: Timestamp) -> bool {
        self.dated.iter().any(|value| value.is_for(kind, name) && value.is_valid(now))
    }

    /// Returns the text of the error, unless `hazard` is confirmed.
    pub(crate) fn check(&self, hazard: &Hazard, now: Timestamp) -> Result<(), String> {
        let is_permanent = self.permanent.contains(&hazard.kind);
        if is_permanent || self.permit(hazard.kind, &hazard.name, now) {
            tracing::info!(
                kind = hazard.kind.name(),
                is_permanent,
                "this change is confirmed: {}",
                hazard.found
            );
            return Ok(());
        }
        let is_outdated = self.dated.iter().any(|value| value.is_for(hazard.kind, &hazard.name));
        let note = match (is_outdated, self.dated.is_empty() && self.permanent.is_empty()) {
            (true, _) => ". The value that is set now has a date that is not valid today",
            (false, false) => ". The value that is set now has another kind or name",
            (false, true) => "",
        };
        Err(hazard.describe(now) + note)
    }
}

fn malformed(field: &'static str) -> InvalidSetting {
    let problem = format!(
        "must have values of the form KIND:NAME:YYYY-MM-DD, as an error prints them, where KIND is one of {}. Only \
         these may stand without a name and a date: {}",
        KINDS.map(|(_, name)| name).join(", "),
        MAY_BE_PERMANENT.map(HazardKind::name).join(", ")
    );
    InvalidSetting::new(field, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Noon on 2027-01-05.
    const NOW: Timestamp = Timestamp::from_micros(1_799_150_400_000_000);

    fn check(values: &str, name: &str) -> Result<(), String> {
        let hazard = Hazard {
            kind: HazardKind::NewScope,
            name: name.into(),
            found: "found".into(),
            repair: "Fix".into(),
        };
        Confirmations::parse("accept", values).unwrap().check(&hazard, NOW)
    }

    #[test]
    fn printed_value_confirms_any_name() {
        for name in ["ledger", "jobs:mail", "a, b; $(c) 'd' 100%", "büro"] {
            let error = check("", name).unwrap_err();
            let value = error.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(", which").unwrap().0;
            assert!(value.ends_with(":2027-01-05") && !value.contains([' ', '$', '\'']), "{value}");
            assert_eq!(check(value, name), Ok(()));
        }
    }

    #[test]
    fn value_confirms_one_kind_and_name_for_three_days() {
        for (values, is_confirmed) in [
            ("new-scope:ledger:2027-01-02", true),
            ("new-scope:ledger:2027-01-06", true),
            (" 'NEW_SCOPE:ledger:2027-01-05'\n", true),
            ("EINMAL_ACCEPT=new-scope:ledger:2027-01-05,", true),
            ("replay:ledger:2027-01-05, new-scope:ledger:2027-01-05", true),
            ("new-scope:ledger:2027-01-01", false),
            ("new-scope:ledger:2099-01-01", false),
            ("new-scope:books:2027-01-05", false),
            ("replay:ledger:2027-01-05", false),
        ] {
            assert_eq!(check(values, "ledger").is_ok(), is_confirmed, "{values}");
        }
        assert!(check("new-scope:ledger:2027-01-01", "ledger").unwrap_err().contains("not valid today"));
        assert!(check("new-scope:books:2027-01-05", "ledger").unwrap_err().contains("another kind or name"));
    }

    #[test]
    fn only_three_kinds_can_be_permanent_and_each_confirms_only_itself() {
        for (kind, name) in KINDS {
            let hazard = Hazard { kind, name: "ledger".into(), found: "found".into(), repair: "Fix".into() };
            let may_be_bare = ["new-scope", "new-store", "no-volume"].contains(&name);
            assert_eq!(hazard.describe(NOW).contains(&format!("`{name}` alone")), may_be_bare);
            match Confirmations::parse("accept", &format!("replay:a:2027-01-05, {}", name.to_uppercase())) {
                Ok(values) => {
                    assert!(may_be_bare && values.check(&hazard, NOW.after(1000 * DAY)).is_ok(), "{name}");
                    assert_eq!(check(name, "books").is_ok(), kind == HazardKind::NewScope);
                }
                Err(error) => assert!(!may_be_bare && error.to_string().contains("without a name"), "{name}"),
            }
        }
    }

    #[test]
    fn malformed_value_is_refused_with_its_form() {
        for value in ["true", "new-scope:ledger", "rename:ledger:2027-01-05", "replay:ledger:05.01.2027"] {
            let error = Confirmations::parse("accept", value).unwrap_err().to_string();
            assert!(error.contains("KIND:NAME:YYYY-MM-DD"), "{error}");
        }
    }
}
