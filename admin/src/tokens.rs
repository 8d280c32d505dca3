//! Access tokens, and the sessions that a login creates from them.
//!
//! A browser sends a host's cookies to all of its ports, so the cookie holds a signed, expiring session instead of
//! the token. Any process with the same token and store name accepts a session, unless it is one of the `logouts`.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use einmal::{InvalidSetting, Timestamp};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::access::{Access, Role};
use crate::admin::MIN_TOKEN_LEN;

pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// An access token, stored only as its hash. Hashes have a fixed length, so comparing them does not reveal the
/// token's length.
#[derive(Clone)]
pub(crate) struct Token {
    hash: [u8; 32],
    /// Whether the token is long enough and consists of visible ASCII.
    is_valid: bool,
    role: Role,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("role", &self.role).finish_non_exhaustive()
    }
}

impl Token {
    pub(crate) fn new(token: &str, role: Role) -> Self {
        let is_valid = token.len() >= MIN_TOKEN_LEN && token.bytes().all(|byte| byte.is_ascii_graphic());
        Self { hash: Sha256::digest(token).into(), is_valid, role }
    }

    fn mac(&self, store: &str, payload: &str) -> Option<Hmac<Sha256>> {
        let mac = Hmac::<Sha256>::new_from_slice(&self.hash).ok()?;
        Some(mac.chain_update(Sha256::digest(store)).chain_update(payload))
    }

    /// Returns a signed session cookie value for the user `who`.
    pub(crate) fn session(&self, store: &str, who: &str, now: Timestamp) -> Option<String> {
        let payload = format!("{}.{}", now.after(SESSION_LIFETIME).as_micros(), BASE64.encode(who));
        Some(format!("{payload}.{}", BASE64.encode(self.mac(store, &payload)?.finalize().into_bytes())))
    }
}

pub(crate) struct Tokens {
    tokens: Vec<Token>,
    /// The roles that may view payloads.
    payloads: Vec<Role>,
}

impl Tokens {
    pub(crate) fn new(tokens: Vec<Token>, payloads: Vec<Role>) -> Result<Self, InvalidSetting> {
        if !tokens.iter().all(|token| token.is_valid) {
            let problem = format!("must be at least {MIN_TOKEN_LEN} characters of visible ASCII");
            return Err(InvalidSetting::new("token", problem));
        }
        if tokens.iter().any(|one| tokens.iter().filter(|other| other.hash == one.hash).count() > 1) {
            return Err(InvalidSetting::new("token", "is used twice; each role needs its own token"));
        }
        Ok(Self { tokens, payloads })
    }

    pub(crate) fn find(&self, given: &str) -> Option<&Token> {
        let hash = Sha256::digest(given);
        self.tokens.iter().find(|token| token.hash.ct_eq(&hash).into())
    }

    pub(crate) fn bearer_access(&self, given: &str) -> Option<Access> {
        Some(self.access(self.find(given)?, ""))
    }

    pub(crate) fn session_access(&self, store: &str, session: &str, now: Timestamp) -> Option<Access> {
        let (payload, signature) = session.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        let has_signed = |token: &&Token| {
            token.mac(store, payload).is_some_and(|mac| mac.verify_slice(&signature).is_ok())
        };
        let token = self.tokens.iter().find(has_signed)?;
        let (until, who) = payload.split_once('.')?;
        let who = String::from_utf8(BASE64.decode(who).ok()?).ok()?;
        (now.as_micros() < until.parse().ok()?).then(|| self.access(token, &who))
    }

    /// Returns the access that `token` grants. The name that a user enters is unverified, so the audit log also
    /// records the kind of token.
    fn access(&self, token: &Token, name: &str) -> Access {
        let method = if token.role == Role::Operate { "token" } else { "read-only token" };
        let who = if name.is_empty() { method.to_owned() } else { format!("{name} ({method})") };
        Access { who, role: token.role, payloads: self.payloads.contains(&token.role) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_is_bound_to_token_store_and_expiry() {
        let token = Token::new("the-token-of-these-tests", Role::ReadOnly);
        let tokens = Tokens::new(vec![token.clone()], Vec::new()).unwrap();
        let now = Timestamp::from_micros(1);
        let session = token.session("orders", "ada", now).unwrap();
        let access = tokens.session_access("orders", &session, now).unwrap();
        assert_eq!((&*access.who, access.role), ("ada (read-only token)", Role::ReadOnly));

        assert_eq!(tokens.session_access("orders", &session, now.after(SESSION_LIFETIME)), None);
        assert_eq!(tokens.session_access("billing", &session, now), None);
        assert_eq!(tokens.session_access("orders", &format!("9{session}"), now), None);
        let other = Token::new("another-token-of-these-tests", Role::Operate);
        assert_eq!(tokens.session_access("orders", &other.session("orders", "ada", now).unwrap(), now), None);
    }
}
