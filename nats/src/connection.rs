//! [`NatsConnection`]: the addresses, login and certificates with which to reach a server.

use std::fmt;

use async_nats::rustls::{ClientConfig, RootCertStore};
use async_nats::{ConnectOptions, ServerAddr};
use einmal::__private::rustls_config::{UnusableRoot, client_config, client_config_with_roots, root_store};
use einmal::__private::{CertificateAdvice, RenewingTls, address};
use einmal::connect::unquoted;
use einmal::{InvalidSetting, Password, Tls};
use percent_encoding::percent_decode_str;

/// The settings of a connection. An address converts into this type. Secrets are read again at each login, and
/// `Debug` does not show them.
///
/// ```
/// use einmal_nats::{NatsConnection, Password};
///
/// let nats = NatsConnection::new("tls://nats-1,tls://nats-2").credentials(Password::file("billing.creds"));
/// ```
#[derive(Clone)]
#[must_use]
pub struct NatsConnection {
    servers: Result<Vec<ServerAddr>, InvalidSetting>,
    login: Option<(Login, Password)>,
    tls: Option<Tls>,
    /// Set by [`checked`](Self::checked) if TLS is required.
    client_config: Option<RenewingTls<ClientConfig>>,
    pub(crate) domain: Option<String>,
    inbox_prefix: Option<String>,
    options: Option<Box<ConnectOptions>>,
}

#[derive(Clone)]
enum Login {
    User(String),
    Token,
    Nkey,
    Credentials,
}

impl NatsConnection {
    /// Takes `nats://` or `tls://` URLs, separated by commas. A URL may contain `user:password@` or `token@`.
    pub fn new(address: impl AsRef<str>) -> Self {
        let mut login = None;
        let servers =
            unquoted(address.as_ref()).split(',').map(|url| parse(url.trim(), &mut login)).collect();
        Self {
            servers,
            login,
            tls: None,
            client_config: None,
            domain: None,
            inbox_prefix: None,
            options: None,
        }
    }

    /// Logs in with a user and a password. Each kind of login replaces any other.
    pub fn login(self, user: impl Into<String>, password: impl Into<Password>) -> Self {
        Self { login: Some((Login::User(user.into()), password.into())), ..self }
    }

    /// Logs in with a token.
    pub fn token(self, token: impl Into<Password>) -> Self {
        Self { login: Some((Login::Token, token.into())), ..self }
    }

    /// Logs in with the seed of an NKey.
    pub fn nkey(self, seed: impl Into<Password>) -> Self {
        Self { login: Some((Login::Nkey, seed.into())), ..self }
    }

    /// Logs in with the content of a `.creds` file. Use [`Password::file`] to name the file.
    pub fn credentials(self, credentials: impl Into<Password>) -> Self {
        Self { login: Some((Login::Credentials, credentials.into())), ..self }
    }

    /// Requires TLS with these certificates, whatever the address's scheme.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Selects a JetStream domain, for example the hub's from a leaf node.
    pub fn domain(self, domain: impl Into<String>) -> Self {
        Self { domain: Some(domain.into()), ..self }
    }

    /// Receives responses below this subject instead of `_INBOX`, for a user who may subscribe only to its own inbox.
    /// A trailing `.` or `.>`, as in the user's permissions, is ignored.
    pub fn inbox_prefix(self, prefix: impl AsRef<str>) -> Self {
        let prefix = unquoted(prefix.as_ref());
        let prefix = prefix.strip_suffix(".>").or_else(|| prefix.strip_suffix('.')).unwrap_or(prefix);
        Self { inbox_prefix: Some(prefix.into()), ..self }
    }

    /// Sets other options, such as `tls_first`. Einmal replaces those for certificates, reconnects, pings and events.
    ///
    /// If the server requires TLS, also use a `tls://` address or [`tls`](Self::tls). Otherwise these options configure
    /// TLS, for which a program with two of rustls's providers must install a default.
    pub fn options(self, options: ConnectOptions) -> Self {
        Self { options: Some(options.into()), ..self }
    }

    /// Returns the address without its secrets.
    #[must_use]
    pub fn address(&self) -> String {
        self.servers().iter().map(ServerAddr::as_url_str).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn servers(&self) -> &[ServerAddr] {
        self.servers.as_deref().unwrap_or_default()
    }

    pub(crate) fn certificate_advice(&self) -> CertificateAdvice {
        CertificateAdvice::new(self.tls.as_ref().unwrap_or(&Tls::default()))
    }

    /// Validates the settings, and loads the certificates.
    pub(crate) fn checked(mut self) -> Result<Self, InvalidSetting> {
        self.servers.as_ref().map_err(Clone::clone)?;
        self.login.iter().try_for_each(|(_, secret)| secret.check())?;
        self.domain.iter().try_for_each(|domain| crate::subject::check_name("domain", domain))?;
        let has_own_options = self.options.is_some();
        let mut options =
            self.options.take().map_or_else(|| ConnectOptions::new().name("einmal"), |own| *own);
        if let Some(prefix) = &self.inbox_prefix {
            crate::subject::check("inbox_prefix", prefix)?;
            options = options.custom_inbox_prefix(prefix);
        }
        let tls = self.tls.clone().unwrap_or_default();
        if self.tls.is_some() || self.servers().iter().any(ServerAddr::tls_required) {
            tls.check(None)?;
            let build = |tls: &Tls| client_config(tls, UnusableRoot::Skip);
            self.client_config = Some(RenewingTls::new(tls.clone(), build(&tls)?, build));
            options = options.require_tls(true);
        } else if !has_own_options {
            // The server can still demand TLS, and the client's own configuration panics if two providers are linked.
            // A user's options are left alone, because `tls_optional` would override their demand for TLS.
            let roots = root_store(&tls, UnusableRoot::Skip).unwrap_or_else(|_| RootCertStore::empty());
            options = options.tls_optional().tls_client_config(client_config_with_roots(&tls, roots)?);
        }
        Ok(self.options(options))
    }

    /// Returns the client's options with the current certificates and secret.
    pub(crate) async fn current_options(&self) -> Result<ConnectOptions, async_nats::Error> {
        let mut options = self.options.as_deref().cloned().unwrap_or_default();
        if let Some(config) = &self.client_config {
            options = options.tls_client_config(config.current());
        }
        let Some((login, secret)) = &self.login else { return Ok(options) };
        let secret = secret.get().await?;
        Ok(match login {
            Login::User(user) => options.user_and_password(user.clone(), secret),
            Login::Token => options.token(secret),
            Login::Nkey => options.nkey(secret),
            // The parser needs the line break that `Password` has trimmed.
            Login::Credentials => options.credentials(&format!("{secret}\n"))?,
        })
    }
}

/// Moves the URL's secrets to `login`, because the client would ignore them and write them to its log.
fn parse(text: &str, login: &mut Option<(Login, Password)>) -> Result<ServerAddr, InvalidSetting> {
    let invalid = || {
        InvalidSetting::new("address", "must be nats:// or tls:// URLs, with any password percent-encoded")
    };
    let server: ServerAddr = text.parse().map_err(|_| invalid())?;
    let url = server.clone().into_inner();
    if server.is_websocket() || server.host().is_empty() || url.path().len() > 1 || text.contains(['?', '#'])
    {
        return Err(invalid());
    }
    address::check_name(server.host())?;
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    match (server.username().map(decode), server.password().map(decode)) {
        (Some(user), Some(password)) => *login = Some((Login::User(user), password.into())),
        (Some(token), None) | (None, Some(token)) => *login = Some((Login::Token, token.into())),
        (None, None) => {}
    }
    let shown = address::shown(server.scheme(), [(server.host(), server.port())], "");
    shown.trim_end_matches('/').parse().map_err(|_| invalid())
}

impl<T: AsRef<str>> From<T> for NatsConnection {
    fn from(address: T) -> Self {
        Self::new(address)
    }
}

impl fmt::Debug for NatsConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NatsConnection({})", self.address())
    }
}
