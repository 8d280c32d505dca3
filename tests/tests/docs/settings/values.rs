//! Reads values from configurations, and formats them as the settings page does.

use std::fmt::Debug;
use std::time::Duration;

use einmal::Backoff;

/// The `Debug` output of a configuration, which shows its values without a public getter for each.
#[derive(Debug)]
pub(super) struct Fields(String);

impl Fields {
    pub(super) fn of(config: &impl Debug) -> Self {
        Self(format!("{config:?}").replace("{\"", "{ ").replace('"', ""))
    }

    /// Returns the value of the only field or map entry with this name, at any depth.
    pub(super) fn get(&self, name: &str) -> Self {
        let label = format!(" {name}: ");
        assert_eq!(self.0.matches(&label).count(), 1, "occurrences of `{name}` in {}", self.0);
        let mut depth = 0;
        let value = self.0.split_once(&label).unwrap().1.chars().take_while(|c| {
            depth += i32::from("([{".contains(*c)) - i32::from(")]}".contains(*c));
            depth > 0 || (depth == 0 && *c != ',')
        });
        Self(value.collect())
    }

    /// Returns a value without the brackets of a list or of `Some`.
    pub(super) fn text(&self, name: &str) -> String {
        self.get(name).0.trim_start_matches("Some(").trim_matches(['[', ']', ')', ' ']).to_owned()
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        !["false", "None"].contains(&self.text(name).as_str())
    }

    pub(super) fn switch(&self, name: &str) -> String {
        either(self.is_on(name), "On", "Off")
    }

    pub(super) fn count(&self, name: &str) -> String {
        count(self.text(name).parse().unwrap())
    }

    pub(super) fn size(&self, name: &str) -> String {
        size(self.text(name).parse().unwrap())
    }

    pub(super) fn bound(&self, name: &str) -> String {
        let bound = self.get(name);
        format!("{}, {}", bound.count("messages"), bound.size("bytes"))
    }

    pub(super) fn time(&self, name: &str) -> String {
        let text = self.text(name);
        match text.split_at(text.find(char::is_alphabetic).unwrap()) {
            ("0", _) => "0".to_owned(),
            (seconds, "s") => time(Duration::from_secs_f64(seconds.parse().unwrap())),
            (number, unit) => format!("{number} {unit}"),
        }
    }
}

/// Formats `duration` in the largest unit that divides it. A single day is "24 h".
pub(super) fn time(duration: Duration) -> String {
    let millis = usize::try_from(duration.as_millis()).unwrap();
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s"), (1, "ms")];
    in_largest_unit(millis, &units[usize::from(millis == 86_400_000)..]).unwrap()
}

pub(super) fn size(bytes: usize) -> String {
    in_largest_unit(bytes, &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")]).unwrap()
}

pub(super) fn count(number: usize) -> String {
    if number < 1000 {
        return number.to_string();
    }
    in_largest_unit(number, &[(1_000_000_000, "billion"), (1_000_000, "million")])
        .unwrap_or_else(|| format!("{},{:03}", count(number / 1000), number % 1000))
}

fn in_largest_unit(number: usize, units: &[(usize, &str)]) -> Option<String> {
    let (size, unit) = units.iter().find(|(size, _)| number.is_multiple_of(*size))?;
    Some(format!("{} {unit}", number / size))
}

pub(super) fn delays(backoff: Backoff) -> String {
    format!("{} to {}", time(backoff.initial), time(backoff.max))
}

pub(super) fn either(is_on: bool, on: &str, off: &str) -> String {
    String::from(if is_on { on } else { off })
}
