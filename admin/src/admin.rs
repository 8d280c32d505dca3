//! The page's settings, and their check.

use axum::Router;
use einmal::InvalidSetting;
use einmal::operator::Operator;

use crate::access::Role;
use crate::origin::Hosts;
use crate::tokens::{Token, Tokens};

/// The fewest characters of a token. Guesses are not slowed down, so take a random one: `openssl rand -hex 16`.
pub const MIN_TOKEN_LEN: usize = 20;

/// Builds the page's router. It needs one way of access: tokens, or your own middleware.
#[derive(Clone, Debug)]
#[must_use]
pub struct Admin {
    operator: Operator,
    name: String,
    tokens: Vec<Token>,
    payloads: Vec<Role>,
    is_behind_middleware: bool,
    hosts: Vec<String>,
}

/// Settings that were found good.
pub(crate) struct Site {
    pub(crate) operator: Operator,
    pub(crate) name: String,
    /// `None` behind the user's middleware.
    pub(crate) tokens: Option<Tokens>,
    pub(crate) hosts: Hosts,
}

impl Admin {
    /// `name` tells this store from your others. It is on every page, the log-in too, and in every question.
    pub fn new(operator: Operator, name: impl Into<String>) -> Self {
        let (tokens, payloads, hosts) = Default::default();
        Self { operator, name: name.into(), tokens, payloads, is_behind_middleware: false, hosts }
    }

    /// Who has this token may do everything. They give it to the log-in form, or as `Authorization: Bearer`.
    ///
    /// A log-in lasts twelve hours, or until the token is changed.
    pub fn token(mut self, token: impl AsRef<str>) -> Self {
        self.tokens.push(Token::new(token.as_ref(), Role::Operate));
        self
    }

    /// Who has this token may only look.
    pub fn read_only_token(mut self, token: impl AsRef<str>) -> Self {
        self.tokens.push(Token::new(token.as_ref(), Role::ReadOnly));
        self
    }

    /// Lets the tokens of `role` see payloads and the values of headers. Each look goes into the audit log.
    pub fn show_payloads_to(mut self, role: Role) -> Self {
        self.payloads.push(role);
        self
    }

    /// In place of tokens: your middleware puts an [`Access`](crate::Access) into each request. One without is refused.
    ///
    /// ```
    /// use axum::extract::Request;
    /// use axum::middleware::map_request;
    /// use einmal_admin::{Access, Admin, Role};
    ///
    /// # fn user_of(_: &Request) -> Option<String> { None }
    /// async fn let_in(mut request: Request) -> Request {
    ///     if let Some(who) = user_of(&request) {
    ///         request.extensions_mut().insert(Access { who, role: Role::Operate, payloads: false });
    ///     }
    ///     request
    /// }
    ///
    /// # let operator = einmal::operator::Operator::new(einmal::MemoryStore::default());
    /// let admin = Admin::new(operator, "orders").behind_middleware().host("ops.example.com").router()?;
    /// let admin = admin.layer(map_request(let_in));
    /// # Ok::<(), einmal::InvalidSetting>(())
    /// ```
    pub const fn behind_middleware(mut self) -> Self {
        self.is_behind_middleware = true;
        self
    }

    /// Answers for this name or address too, at any port and to any peer. Call it once for each.
    ///
    /// Without it a request's `Host` must be loopback, and so must its peer where the server tells it by
    /// [`ConnectInfo<SocketAddr>`](axum::extract::ConnectInfo).
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.hosts.push(host.into());
        self
    }

    /// The router: serve it, or give it to `nest_service`.
    ///
    /// # Errors
    /// Without a name; with no way of access, or both; when a token is too short or given twice, or a host is none.
    pub fn router(self) -> Result<Router, InvalidSetting> {
        let invalid = |field, problem| Err(InvalidSetting::new(field, problem));
        if self.name.trim().is_empty() {
            return invalid("name", "must say which store this is");
        }
        let tokens = match (self.is_behind_middleware, self.tokens.is_empty()) {
            (false, true) => return invalid("token", "is needed, or else `behind_middleware`"),
            (true, false) => return invalid("token", "does not go with `behind_middleware`"),
            (true, true) if !self.payloads.is_empty() => {
                return invalid("show_payloads_to", "is for tokens; a middleware sets `Access::payloads`");
            }
            (true, true) => None,
            (false, false) => Some(Tokens::new(self.tokens, self.payloads)?),
        };
        let hosts = Hosts::new(&self.hosts)?;
        Ok(crate::routes::router(Site { operator: self.operator, name: self.name, tokens, hosts }))
    }
}
