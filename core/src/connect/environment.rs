//! Reads connection settings from environment variables that have several usual spellings. Errors name the variable,
//! and never show its value.

use std::collections::HashMap;

use super::{Password, trimmed};
use crate::error::InvalidSetting;

/// The spellings of one setting. Errors about a missing setting suggest the first.
pub type Names = &'static [&'static str];

/// A variable that is set, with its value.
pub type Found<'a> = (&'static str, &'a str);

/// The names and values of environment variables.
#[allow(missing_debug_implementations, reason = "the values can be secrets")]
#[must_use]
pub struct Environment(HashMap<String, String>);

impl Environment {
    /// Creates an environment that has only these variables.
    pub fn new(variables: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>) -> Self {
        Self(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// Reads the process's variables. Unlike `std::env::vars`, this does not panic on one that is not UTF-8.
    pub fn from_process() -> Self {
        Self::new(
            std::env::vars_os().map(|(name, value)| {
                (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
            }),
        )
    }

    /// Hides a variable that the caller interprets itself.
    pub fn without(mut self, name: &str) -> Self {
        self.0.remove(name);
        self
    }

    /// Returns the setting under any of its spellings. An empty variable counts as not set, because templates leave
    /// such variables behind.
    ///
    /// # Errors
    /// Fails if two spellings have different values.
    pub fn get(&self, names: Names) -> Result<Option<Found<'_>>, InvalidSetting> {
        let found = names.iter().filter_map(|name| Some((*name, trimmed(self.0.get(*name)?))));
        let mut found = found.filter(|(_, value)| !value.is_empty());
        let Some((name, value)) = found.next() else { return Ok(None) };
        match found.find(|(_, other)| *other != value) {
            Some((other, _)) => {
                Err(InvalidSetting::new(name, format!("and {other} have different values: set only one")))
            }
            None => Ok(Some((name, value))),
        }
    }

    /// Returns a password that is given directly, or as a file that is read again at each login.
    ///
    /// # Errors
    /// Fails if the variables contradict each other, or the file can't be read.
    pub fn password(
        &self,
        direct: Names,
        file: Names,
    ) -> Result<Option<(&'static str, Password)>, InvalidSetting> {
        match (self.get(direct)?, self.get(file)?) {
            (Some((direct, _)), Some((file, _))) => Err(both_set(direct, file)),
            (Some((name, password)), None) => Ok(Some((name, password.into()))),
            (None, Some((name, path))) => read_file((name, path)).map(|_| Some((name, Password::file(path)))),
            (None, None) => Ok(None),
        }
    }
}

/// Reads the file that a variable names.
///
/// # Errors
/// Fails if the file can't be read as text.
pub fn read_file((name, path): Found<'_>) -> Result<String, InvalidSetting> {
    // The path is not shown, because a secret that was put into the wrong variable would be shown instead.
    std::fs::read_to_string(path)
        .map_err(|error| InvalidSetting::new(name, format!("must name a readable file: {error}")))
}

/// Returns the error for two variables that exclude each other.
#[must_use]
pub fn both_set(one: &'static str, other: &str) -> InvalidSetting {
    InvalidSetting::new(one, format!("and {other} are both set: set only one"))
}

/// Returns the error for a setting that has no variable. `advice` says why it is needed, or what it contains.
#[must_use]
pub fn missing(names: Names, advice: &str) -> InvalidSetting {
    let (name, others) = names.split_first().unwrap_or((&"a variable", &[]));
    let others =
        if others.is_empty() { String::new() } else { format!(" (also read: {})", others.join(", ")) };
    InvalidSetting::new(name, format!("must be set {advice}{others}"))
}

/// Returns whether this process runs in a pod. The kubelet sets this variable in every container.
#[must_use]
pub fn is_in_kubernetes() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some_and(|host| !host.is_empty())
}
