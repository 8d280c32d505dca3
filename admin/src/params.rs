//! Parses query strings and form bodies, and builds links from parameters.

use std::str::FromStr;

use einmal::DedupKey;

use crate::problem::Problem;

/// Query or form parameters. An empty value counts as absent. This type has no `Debug`, because the login form
/// contains the token.
#[derive(Clone, Default)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().filter(|(_, value)| !value.is_empty()).collect())
    }

    pub(crate) fn new(name: &str, value: impl Into<String>) -> Self {
        Self::default().with(name, value)
    }

    pub(crate) fn for_key(key: &DedupKey) -> Self {
        Self::new("scope", key.scope().as_str()).with("id", key.id().as_str())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }

    /// Returns every value of a parameter that can be repeated.
    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    }

    pub(crate) fn pairs(&self) -> &[(String, String)] {
        &self.0
    }

    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let parse = |text: &str| {
            text.trim()
                .parse()
                .map_err(|_| Problem::invalid(format!("{name} must be a whole number in the allowed range")))
        };
        self.get(name).map(parse).transpose()
    }

    /// Sets a parameter. An empty value removes it.
    pub(crate) fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.0.retain(|(known, _)| known != name);
        self.0.extend(Some((name.to_owned(), value.into())).filter(|(_, value)| !value.is_empty()));
        self
    }

    /// Adds a parameter once for each of `values`.
    pub(crate) fn with_all(mut self, name: &str, values: Vec<String>) -> Self {
        self.0.extend(values.into_iter().map(|value| (name.to_owned(), value)));
        self
    }

    pub(crate) fn only(&self, names: &[&str]) -> Self {
        Self(names.iter().filter_map(|name| Some(((*name).to_owned(), self.get(name)?.to_owned()))).collect())
    }

    pub(crate) fn link(&self, page: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.0).finish();
        if query.is_empty() { page.to_owned() } else { format!("{page}?{query}") }
    }
}
