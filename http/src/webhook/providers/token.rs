//! Authentication by a shared token, for senders that present a secret directly instead of signing with it.

use einmal::InvalidSetting;
use einmal::connect::{trimmed, unquoted};

use crate::webhook::{Refused, Webhook};

/// The name of the query parameter that holds the token.
pub(super) const TOKEN_PARAMETER: &str = "token";

#[derive(Clone)]
pub(super) struct Tokens(Vec<String>);

impl Tokens {
    pub(super) fn new<T: AsRef<str>>(
        field: &'static str,
        tokens: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let tokens: Vec<String> =
            tokens.into_iter().map(|token| trimmed(unquoted(token.as_ref())).to_owned()).collect();
        if tokens.is_empty() || tokens.iter().any(String::is_empty) {
            return Err(InvalidSetting::new(field, "of the webhook provider must be set and not empty"));
        }
        Ok(Self(tokens))
    }

    /// Returns whether `presented` is one of the tokens, compared in constant time.
    pub(super) fn contains(&self, presented: &str) -> bool {
        // If a base64 token is pasted into a URL unescaped, its `+` is decoded as a space.
        let variants = [presented.to_owned(), presented.replace(' ', "+")];
        let is_presented =
            |token: &String| variants.iter().any(|it| Webhook::is_equal(token.as_bytes(), it.as_bytes()));
        self.0.iter().any(is_presented)
    }

    /// Checks that the webhook presents a valid token, in the query or as a bearer token.
    pub(super) fn verify(&self, webhook: &Webhook<'_>) -> Result<(), Refused> {
        let is_valid = webhook.query(TOKEN_PARAMETER).is_some_and(|presented| self.contains(&presented))
            || bearer(webhook).is_ok_and(|presented| self.contains(presented));
        if is_valid { Ok(()) } else { Err(Refused::Unexpected("token")) }
    }
}

pub(super) fn bearer<'a>(webhook: &'a Webhook<'_>) -> Result<&'a str, Refused> {
    match webhook.header("authorization")?.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim()),
        _ => Err(Refused::Header("authorization")),
    }
}
