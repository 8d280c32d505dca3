//! [`MqttConnection`]: the address, login and certificates with which to reach a broker.

use std::net::Ipv6Addr;
use std::{fmt, io};

use einmal::__private::{CertificateAdvice, Dialer, address};
use einmal::connect::unquoted;
use einmal::options::SystemClock;
use einmal::{InvalidSetting, Password, Tls};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// The settings of a connection. An address converts into this type. The password is read again at each login, and
/// `Debug` does not show it.
///
/// ```
/// use einmal_mqtt::{MqttConnection, Password};
///
/// let broker = MqttConnection::new("mqtts://broker.example").login("gateway", Password::file("password.txt"));
/// ```
#[derive(Clone)]
#[must_use]
pub struct MqttConnection {
    /// The host, and the port unless it is the default.
    server: Result<(String, Option<u16>), InvalidSetting>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Password>,
    tls: Option<Tls>,
    #[cfg(feature = "tls")]
    connector: Option<einmal::__private::RenewingTls<tokio_rustls::TlsConnector>>,
}

impl MqttConnection {
    /// Takes `host:port`, or an `mqtt://` or `mqtts://` URL, which may contain `user:password@`. The default port is
    /// 1883, or 8883 with TLS.
    pub fn new(address: impl AsRef<str>) -> Self {
        let mut connection = Self {
            server: Err(invalid_address()),
            user: None,
            password: None,
            tls: None,
            #[cfg(feature = "tls")]
            connector: None,
        };
        connection.server = connection.parse(unquoted(address.as_ref()));
        connection
    }

    /// Logs in with a user and a password, instead of those in the address.
    pub fn login(self, user: impl Into<String>, password: impl Into<Password>) -> Self {
        self.user(user).password(password)
    }

    /// Sets only the user. Some brokers expect an access token here.
    pub fn user(self, user: impl Into<String>) -> Self {
        Self { user: Some(user.into()), ..self }
    }

    /// Sets only the password.
    pub fn password(self, password: impl Into<Password>) -> Self {
        Self { password: Some(password.into()), ..self }
    }

    /// Requires TLS with these certificates, whatever the address's scheme.
    ///
    /// The device's date must be within the validity of the broker's certificate.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Returns the address without its secrets.
    #[must_use]
    pub fn address(&self) -> String {
        let scheme = if self.tls.is_some() { "mqtts" } else { "mqtt" };
        address::shown(scheme, self.server().ok(), "").trim_end_matches('/').to_owned()
    }

    fn server(&self) -> Result<(&str, u16), InvalidSetting> {
        let (host, port) = self.server.as_ref().map_err(Clone::clone)?;
        Ok((host, port.unwrap_or(if self.tls.is_some() { 8883 } else { 1883 })))
    }

    pub(crate) fn certificate_advice(&self) -> CertificateAdvice {
        CertificateAdvice::new(self.tls.as_ref().unwrap_or(&Tls::default()))
    }

    /// Validates the settings, and loads the certificates.
    pub(crate) fn checked(self) -> Result<Self, InvalidSetting> {
        self.server()?;
        self.user.iter().try_for_each(|user| crate::topic::check_text("user", user))?;
        self.password.iter().try_for_each(Password::check)?;
        let Some(tls) = &self.tls else { return Ok(self) };
        tls.check(None)?;
        #[cfg(feature = "tls")]
        {
            use einmal::__private::rustls_config::{UnusableRoot, client_config};
            let build = |tls: &Tls| Ok(std::sync::Arc::new(client_config(tls, UnusableRoot::Skip)?).into());
            let connector = einmal::__private::RenewingTls::new(tls.clone(), build(tls)?, build);
            Ok(Self { connector: Some(connector), ..self })
        }
        #[cfg(not(feature = "tls"))]
        Err(InvalidSetting::new("tls", "needs the feature `mqtt-tls` of einmal-app, or `tls` of einmal-mqtt"))
    }

    /// Opens the socket of a [checked](Self::checked) connection.
    pub(crate) async fn connect(&self, dialer: &Dialer) -> io::Result<Box<dyn Stream>> {
        let (host, port) = self.server().map_err(io::Error::other)?;
        let addresses = lookup_host((host, port)).await?.collect();
        let socket = dialer.connect(addresses, &SystemClock, None, TcpStream::connect).await?;
        socket.set_nodelay(true)?;
        #[cfg(feature = "tls")]
        if let Some(connector) = &self.connector {
            let name = tokio_rustls::rustls::pki_types::ServerName::try_from(host.to_owned());
            return Ok(Box::new(connector.current().connect(name.map_err(io::Error::other)?, socket).await?));
        }
        Ok(Box::new(socket))
    }

    /// Applies the scheme and the login of `text`, and returns its server. The `url` crate would add its Unicode tables
    /// to a small device's program.
    fn parse(&mut self, text: &str) -> Result<(String, Option<u16>), InvalidSetting> {
        address::check_start(text, "mqtt")?;
        let (scheme, rest) = text.split_once("://").unwrap_or(("mqtt", text));
        match scheme.to_ascii_lowercase().as_str() {
            "mqtt" | "tcp" => {}
            "mqtts" | "ssl" | "tls" | "mqtt+ssl" => self.tls = Some(Tls::default()),
            "ws" | "wss" => {
                return Err(InvalidSetting::new("address", "can't use WebSockets: use mqtt:// or mqtts://"));
            }
            _ => return Err(invalid_address()),
        }
        let (login, server) = rest.rsplit_once('@').unwrap_or(("", rest));
        if login.contains(['/', '?', '#']) {
            return Err(address::unescaped());
        }
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| {
            (!text.is_empty()).then(|| percent_decode_str(text).decode_utf8_lossy().into_owned())
        };
        (self.user, self.password) = (decode(user), decode(password).map(Password::from));

        let server = server.trim_end_matches('/');
        let (host, port) = match server.rsplit_once(':').filter(|_| !server.ends_with(']')) {
            Some((host, port)) => {
                (host, Some(port.parse().ok().filter(|port: &u16| *port > 0).ok_or_else(invalid_address)?))
            }
            None => (server, None),
        };
        let is_name =
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(ip) if ip.parse::<Ipv6Addr>().is_ok() => Ok((ip.to_owned(), port)),
            None if is_name => Ok((host.to_owned(), port)),
            _ => Err(invalid_address()),
        }
    }
}

fn invalid_address() -> InvalidSetting {
    let problem =
        "must be one mqtt:// or mqtts:// URL, such as `mqtt://localhost:1883`, without a topic or parameters";
    InvalidSetting::new("address", problem)
}

impl<T: AsRef<str>> From<T> for MqttConnection {
    fn from(address: T) -> Self {
        Self::new(address)
    }
}

impl fmt::Debug for MqttConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MqttConnection({})", self.address())
    }
}
