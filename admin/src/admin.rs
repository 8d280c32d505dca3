//! `Admin`, the builder of the admin router, and the validation of its settings.

use axum::Router;
use einmal::InvalidSetting;
use einmal::operator::Operator;

use crate::access::Role;
use crate::components::Tasks;
use crate::logouts::Logouts;
use crate::origin::Hosts;
use crate::tokens::{Token, Tokens};

/// The minimum length of a token. Login attempts are not rate-limited, so use a random token: `openssl rand -hex 16`.
pub const MIN_TOKEN_LEN: usize = 20;

/// Builds the admin router. It needs exactly one kind of authentication: tokens, or your own middleware.
///
/// ```no_run
/// use einmal::operator::Operator;
/// use einmal_admin::{Admin, Role};
///
/// # let store = einmal::MemoryStore::default();
/// let router = Admin::new(Operator::new(store), "orders, production")
///     .token(std::env::var("OPERATOR_TOKEN")?)
///     .read_only_token(std::env::var("SUPPORT_TOKEN")?)
///     .show_payloads_to(Role::Operate)
///     .router()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Admin {
    operator: Operator,
    name: String,
    tokens: Vec<Token>,
    /// The roles whose tokens may view payloads.
    payloads: Vec<Role>,
    is_behind_middleware: bool,
    hosts: Vec<String>,
}

/// The validated settings, shared by all requests.
pub(crate) struct Site {
    pub(crate) operator: Operator,
    pub(crate) name: String,
    /// `None` if the application's own middleware authenticates requests.
    pub(crate) tokens: Option<Tokens>,
    pub(crate) logouts: Logouts,
    pub(crate) hosts: Hosts,
    pub(crate) tasks: Tasks,
}

impl Admin {
    /// Creates a builder. `name` distinguishes this store from your other stores. It appears on every page, including
    /// the login page and all confirmations.
    pub fn new(operator: Operator, name: impl Into<String>) -> Self {
        Self {
            operator,
            name: name.into(),
            tokens: Default::default(),
            payloads: Default::default(),
            is_behind_middleware: false,
            hosts: Default::default(),
        }
    }

    /// Adds a token that allows every action. Users enter it in the login form, or send it as `Authorization:
    /// Bearer`.
    ///
    /// A session lasts twelve hours, or until the user logs out or the token is changed. Other replicas learn of a
    /// logout through the store. If the store is unavailable or read-only, only this process refuses the session, until
    /// it restarts.
    pub fn token(mut self, token: impl AsRef<str>) -> Self {
        self.tokens.push(Token::new(token.as_ref(), Role::Operate));
        self
    }

    /// Adds a token that allows viewing only.
    pub fn read_only_token(mut self, token: impl AsRef<str>) -> Self {
        self.tokens.push(Token::new(token.as_ref(), Role::ReadOnly));
        self
    }

    /// Lets tokens with `role` view payloads and header values. Each view is recorded in the audit log.
    pub fn show_payloads_to(mut self, role: Role) -> Self {
        self.payloads.push(role);
        self
    }

    /// Uses your own middleware instead of tokens. It must insert an [`Access`](crate::Access) into each request.
    /// Requests without one are refused.
    ///
    /// ```
    /// use axum::extract::Request;
    /// use axum::middleware::map_request;
    /// use einmal_admin::{Access, Admin, Role};
    ///
    /// # fn user_of(_: &Request) -> Option<String> { None }
    /// async fn authenticate(mut request: Request) -> Request {
    ///     if let Some(who) = user_of(&request) {
    ///         request.extensions_mut().insert(Access { who, role: Role::Operate, payloads: false });
    ///     }
    ///     request
    /// }
    ///
    /// # let operator = einmal::operator::Operator::new(einmal::MemoryStore::default());
    /// let admin = Admin::new(operator, "orders").behind_middleware().host("ops.example.com").router()?;
    /// let admin = admin.layer(map_request(authenticate));
    /// # Ok::<(), einmal::InvalidSetting>(())
    /// ```
    pub const fn behind_middleware(mut self) -> Self {
        self.is_behind_middleware = true;
        self
    }

    /// Allows requests for this host name or address, on any port and from any peer. Call it once per host.
    ///
    /// Any other request must have a loopback `Host`. If the server provides
    /// [`ConnectInfo<SocketAddr>`](axum::extract::ConnectInfo), such a request must also come from a loopback peer.
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.hosts.push(host.into());
        self
    }

    /// Builds the router. Serve it directly, or pass it to `nest_service`.
    ///
    /// # Errors
    /// Fails if the name is empty, neither or both kinds of authentication are set, a token is too short or used
    /// twice, or a host is invalid.
    pub fn router(self) -> Result<Router, InvalidSetting> {
        let invalid = |field, problem| Err(InvalidSetting::new(field, problem));
        if self.name.trim().is_empty() {
            return invalid("name", "must not be empty; it identifies the store on every page");
        }
        let tokens = match (self.is_behind_middleware, self.tokens.is_empty()) {
            (false, true) => return invalid("token", "is required, unless `behind_middleware` is set"),
            (true, false) => return invalid("token", "cannot be combined with `behind_middleware`"),
            (true, true) if !self.payloads.is_empty() => {
                return invalid(
                    "show_payloads_to",
                    "applies only to tokens; set `Access::payloads` in your middleware",
                );
            }
            (true, true) => None,
            (false, false) => Some(Tokens::new(self.tokens, self.payloads)?),
        };
        let hosts = Hosts::new(&self.hosts)?;
        Ok(crate::routes::router(Site {
            operator: self.operator,
            name: self.name,
            tokens,
            logouts: Logouts::default(),
            hosts,
            tasks: Tasks::default(),
        }))
    }
}
