//! The reason of a health issue, in two forms. Probes have no authentication, so their form has only Einmal's own words.
//!
//! Invariant: No probe shows text from a handler, a destination or a message.
//! Tested by `probes_show_nothing_from_handlers_destinations_or_messages`.

use std::fmt::Display;

use crate::error::StoreError;
use crate::logs::escape::escaped;

/// The reason of a health issue.
#[derive(Clone, Debug, Default)]
pub struct IssueText {
    /// For probes.
    public: String,
    /// For the log, and for the reports to operators.
    detailed: String,
}

impl IssueText {
    /// Appends Einmal's own words, or another text.
    #[must_use]
    pub fn then(mut self, text: impl Into<Self>) -> Self {
        let text = text.into();
        self.public += &text.public;
        self.detailed += &text.detailed;
        self
    }

    /// Appends text that probes omit, together with its punctuation.
    #[must_use]
    pub fn then_detail(mut self, detail: impl Display) -> Self {
        self.detailed += &detail.to_string();
        self
    }

    pub(super) fn escaped(self) -> Self {
        Self { public: escaped(self.public).to_string(), detailed: escaped(self.detailed).to_string() }
    }

    pub(super) fn into_public(self) -> String {
        self.public
    }

    pub(super) fn into_detailed(self) -> String {
        self.detailed
    }
}

impl From<String> for IssueText {
    fn from(text: String) -> Self {
        Self { public: text.clone(), detailed: text }
    }
}

impl From<&str> for IssueText {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<&StoreError> for IssueText {
    fn from(error: &StoreError) -> Self {
        Self { public: error.without_subject().to_string(), detailed: error.to_string() }
    }
}
