//! Parsing of connection strings, in the formats used by hosted databases and by clients in other languages.
//!
//! tokio-postgres does the final parsing, but refuses any parameter that it does not know. So this module first
//! extracts or drops the parameters that tokio-postgres does not support.

use std::error::Error;
use std::net::IpAddr;

use einmal::__private::address::{check_name, check_start, has_host, shown, unescaped};
use einmal::__private::{Pem, trust_only_pem, with_identity_pem};
use einmal::connect::unquoted;
use einmal::{InvalidSetting, Tls};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

/// A parsed connection string.
pub(crate) struct Address {
    pub(crate) server: Config,
    pub(crate) tls: Tls,
    /// Set by `sslmode=verify-ca`.
    pub(crate) skip_hostname_check: bool,
    /// Set if connections may be unencrypted although the address does not say so.
    pub(crate) plain_text: Option<PlainText>,
    /// Whether connections go through a transaction pooler, such as PgBouncer.
    pub(crate) pooler: bool,
}

/// Why TCP connections are not encrypted, if the address has `sslmode=prefer` or no mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlainText {
    /// The server is on this machine, so TLS is not tried.
    Loopback,
    /// The feature `tls` is off.
    NoFeature,
    /// TLS is tried first, but the handshake or the login can fail.
    Fallback,
}

type Parameters = Vec<(String, String)>;

fn invalid_address(problem: impl Into<String>) -> InvalidSetting {
    InvalidSetting::new("address", problem)
}

fn not_an_address() -> InvalidSetting {
    invalid_address(
        "is not a PostgreSQL address: use `postgres://user@host/database` or `host=… user=… dbname=…`",
    )
}

impl Address {
    /// Parses `text`. The settings in `tls` take precedence over those in the address, and so does `pooler` if it is
    /// `true`.
    pub(crate) fn read(text: &str, mut tls: Tls, pooler: bool) -> Result<Self, InvalidSetting> {
        let text = unquoted(text);
        check_start(text, "postgres")?;
        let (url, parameters) = match strip_scheme(text) {
            Some(rest) => split_url(rest).map(|(url, parameters)| (Some(url), parameters))?,
            None => (None, split_key_values(text)?),
        };
        let (extra, parameters) = ExtraOptions::extract(parameters)?;
        let mut server = join_address(url, &parameters).parse::<Config>().map_err(|error| {
            // The client's other messages can quote the text that it could not parse, which may be a password.
            let message = error
                .source()
                .map(ToString::to_string)
                .filter(|message| message.starts_with("invalid value"));
            message.map_or_else(not_an_address, |message| invalid_address(format!("has an {message}")))
        })?;
        if server.get_hosts().is_empty() {
            return Err(invalid_address("names no host"));
        }
        check_name(&display_server(&server))?;
        check_name(server.get_user().unwrap_or_default())?;
        // `sslmode=prefer` accepts any server, which is not what someone who names a certificate wants.
        let encrypted = extra.encrypted.unwrap_or(extra.root.is_some() || extra.certificate.is_some());
        let mode = match extra.encrypted {
            _ if encrypted => SslMode::Require,
            None if !server.get_hosts().iter().all(is_local) => SslMode::Prefer,
            _ => SslMode::Disable,
        };
        server.ssl_mode(mode);
        let has_tcp_host = server.get_hosts().iter().any(|host| matches!(host, Host::Tcp(_)));
        let plain_text = match mode {
            SslMode::Prefer if cfg!(feature = "tls") => Some(PlainText::Fallback),
            SslMode::Prefer => Some(PlainText::NoFeature),
            SslMode::Disable if extra.encrypted.is_none() && has_tcp_host => Some(PlainText::Loopback),
            _ => None,
        };
        if let Some(root) =
            extra.root.filter(|root| encrypted && root != "system" && tls.roots(false).own.is_none())
        {
            tls = trust_only_pem(tls, Pem::from_parameter("sslrootcert", &root)?);
        }
        if let Some(certificate) =
            extra.certificate.filter(|_| encrypted && tls.certificate_and_key().is_none())
        {
            let key = extra.key.ok_or_else(|| {
                invalid_address(
                    "has `sslcert` without `sslkey`; to set the server's root certificate, use `sslrootcert`",
                )
            })?;
            let certificate = Pem::from_parameter("sslcert", &certificate)?;
            tls = with_identity_pem(tls, certificate, Pem::from_parameter("sslkey", &key)?);
        }
        let pooler = pooler || extra.pooler;
        if let Some(path) = extra.search_path {
            if pooler {
                return Err(invalid_address(
                    "has a `schema` parameter, which a pooler does not forward: use ALTER ROLE … SET search_path",
                ));
            }
            let path = path.replace('\\', "\\\\").replace(' ', "\\ ");
            server.options(format!("{} -c search_path={path}", server.get_options().unwrap_or_default()));
        }
        // With the system's roots the host name is always checked, because anyone can get a certificate for some
        // name.
        let skip_hostname_check = extra.skip_hostname_check && !tls.roots(false).system;
        Ok(Self { server, tls, skip_hostname_check, plain_text, pooler })
    }
}

/// Returns whether connections to `host` stay on this machine, where unverified TLS would only cost time.
fn is_local(host: &Host) -> bool {
    match host {
        Host::Tcp(name) => name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
        #[cfg(unix)]
        Host::Unix(_) => true,
    }
}

/// Formats the hosts and the database for display, without credentials.
pub(crate) fn display_server(server: &Config) -> String {
    let hosts = server.get_hosts().iter().map(|host| match host {
        Host::Tcp(name) => name.clone(),
        #[cfg(unix)]
        Host::Unix(folder) => folder.display().to_string(),
    });
    let ports = server.get_ports().iter().copied().cycle().chain(std::iter::repeat(5432));
    shown("postgres", hosts.zip(ports), server.get_dbname().unwrap_or_default())
}

/// Returns the text after the URL scheme. JDBC's `jdbc:postgresql://` and SQLAlchemy's `postgresql+asyncpg://` are
/// accepted too.
fn strip_scheme(text: &str) -> Option<&str> {
    let (scheme, rest) = text.strip_prefix("jdbc:").unwrap_or(text).split_once("://")?;
    let name = scheme.split('+').next()?.to_ascii_lowercase();
    ["postgres", "postgresql"].contains(&name.as_str()).then_some(rest)
}

/// Splits a URL into the part before the query string and the decoded query parameters.
fn split_url(url: &str) -> Result<(&str, Parameters), InvalidSetting> {
    // The client treats everything before the first `@` as credentials. JDBC puts its credentials in the query
    // string.
    let is_query =
        |text: &str| ["?user=", "&user=", "?password=", "&password="].iter().any(|name| text.contains(name));
    let credentials = url
        .split_once('@')
        .filter(|(credentials, _)| !is_query(credentials))
        .map_or(0, |(credentials, _)| credentials.len() + 1);
    let (_, rest) = url.split_at(credentials);
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, path) = location.split_once('/').unwrap_or((location, ""));
    if hosts.contains('@') || has_host(path) {
        return Err(unescaped());
    }
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let parameter = |pair| match str::split_once(pair, '=') {
        Some((name, value)) if !name.contains('@') => Ok((decode(name), decode(value))),
        _ if pair.contains('@') => Err(unescaped()),
        _ => Err(invalid_address("has a parameter without `=`; in a value write `&` as %26")),
    };
    let parameters: Parameters =
        query.split('&').filter(|pair| !pair.is_empty()).map(parameter).collect::<Result<_, _>>()?;
    // The query string may be the tail of an unescaped password, so the error must not name any of its parameters.
    let may_have_password = credentials > 0 || location.contains(':');
    if may_have_password && query.contains('@') && ExtraOptions::extract(parameters.clone()).is_err() {
        return Err(unescaped());
    }
    Ok((url.split_at(credentials + location.len()).0, parameters))
}

/// Parses libpq's `name=value name='a value'` format.
fn split_key_values(mut text: &str) -> Result<Parameters, InvalidSetting> {
    if text.contains(';') && text.starts_with(|first: char| first.is_ascii_uppercase()) {
        return Err(invalid_address(
            "is in the .NET format: write it as `postgres://user:password@host:5432/database`",
        ));
    }
    let mut parameters = Vec::new();
    while !text.is_empty() {
        let (name, rest) = text.split_once('=').ok_or_else(not_an_address)?;
        let quoted = rest.trim_start().strip_prefix('\'');
        let mut rest = quoted.unwrap_or(rest.trim_start()).chars();
        let mut value = String::new();
        loop {
            match (rest.next(), quoted) {
                (None, Some(_)) => return Err(invalid_address("has an unterminated quote")),
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(space), None) if space.is_whitespace() => break,
                (Some('\\'), _) => value.extend(rest.next()),
                (Some(other), _) => value.push(other),
            }
        }
        if ["user", "dbname"].contains(&name.trim()) && quoted.is_none() && value.ends_with([',', ';']) {
            return Err(invalid_address("must have only spaces between its parameters"));
        }
        parameters.push((name.trim().to_owned(), value));
        text = rest.as_str().trim_start();
    }
    Ok(parameters)
}

/// Reassembles a connection string for tokio-postgres: a URL if `url` is given, and otherwise libpq's key-value
/// format.
fn join_address(url: Option<&str>, parameters: &Parameters) -> String {
    let pairs = parameters.iter().map(|(name, value)| match url {
        Some(_) => format!("{name}={}&", utf8_percent_encode(value, NON_ALPHANUMERIC)),
        None => format!("{name}='{}' ", value.replace('\\', "\\\\").replace('\'', "\\'")),
    });
    url.map(|url| format!("postgres://{url}?")).into_iter().chain(pairs).collect()
}

/// The parameters that are passed on to tokio-postgres.
const CLIENT_PARAMETERS: &str = "application_name channel_binding connect_timeout dbname host hostaddr keepalives \
    keepalives_idle keepalives_interval keepalives_retries load_balance_hosts options password port sslnegotiation \
    tcp_user_timeout user";

/// The parameters that are ignored, because they tune another client or its pool, or request what the store always
/// does.
const IGNORED_PARAMETERS: &str = "charset client_encoding connection_limit encoding fallback_application_name keepalives_count pool \
    pool_max_conns pool_min_conns pool_timeout prepareThreshold reWriteBatchedInserts serverVersion socket_timeout \
    sslcompression statement_cache_size target_session_attrs targetServerType uselibpqcompat workaround";

/// The options of an address that this crate handles instead of tokio-postgres.
#[derive(Default)]
struct ExtraOptions {
    encrypted: Option<bool>,
    skip_hostname_check: bool,
    root: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
    pooler: bool,
    search_path: Option<String>,
}

impl ExtraOptions {
    /// Extracts these options, and returns them with the parameters that remain for tokio-postgres.
    fn extract(parameters: Parameters) -> Result<(Self, Parameters), InvalidSetting> {
        let mut extra = Self::default();
        let mut remaining = Vec::new();
        let mut previous = String::new();
        for (name, value) in parameters {
            let is_in = |list: &str| list.split(' ').any(|known| known == name);
            match (name.as_str(), value.to_ascii_lowercase().as_str()) {
                _ if is_in(CLIENT_PARAMETERS) => remaining.push((name.clone(), value)),
                _ if is_in(IGNORED_PARAMETERS) => {}
                ("ApplicationName", _) => remaining.push(("application_name".to_owned(), value)),
                ("sslmode" | "ssl", "allow" | "prefer") => extra.encrypted = None,
                ("sslmode" | "ssl", "disable" | "false" | "0") => extra.encrypted = Some(false),
                ("sslmode" | "ssl", mode @ ("require" | "verify-ca" | "verify-full" | "true" | "1")) => {
                    (extra.encrypted, extra.skip_hostname_check) = (Some(true), mode == "verify-ca");
                }
                ("sslmode" | "ssl", _) => {
                    return Err(invalid_address(
                        "must have disable, require, verify-ca or verify-full as its `sslmode`: a certificate is always \
                         checked, so set a private root certificate with `sslrootcert`",
                    ));
                }
                ("sslrootcert", _) => extra.root = Some(value),
                ("sslcert", _) => extra.certificate = Some(value),
                ("sslkey", _) => extra.key = Some(value),
                ("sslaccept", "strict") | ("sslsni", "1") | ("gssencmode", "disable" | "prefer") => {}
                ("pooler" | "pgbouncer", on) => extra.pooler |= !matches!(on, "false" | "0"),
                ("supa", kind) => extra.pooler |= kind.contains("pooler"),
                ("schema" | "currentSchema" | "search_path", "public") => {}
                // Prisma's `schema` is a single case-sensitive name.
                ("schema", _) => extra.search_path = Some(format!("\"{}\"", value.replace('"', "\"\""))),
                ("currentSchema" | "search_path", _) => extra.search_path = Some(value),
                _ if previous == "password" => {
                    return Err(invalid_address(
                        "has text after `password` that is not a supported parameter: remove it, or set the password \
                         separately from the address",
                    ));
                }
                _ if !name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)) => {
                    return Err(not_an_address());
                }
                _ => {
                    return Err(invalid_address(format!(
                        "has the parameter `{name}`, which is not supported: remove it"
                    )));
                }
            }
            previous = name;
        }
        Ok((extra, remaining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Address, InvalidSetting> {
        Address::read(text, Tls::default(), false)
    }

    #[test]
    fn common_address_formats_are_parsed() {
        for (text, password, encrypted, pooler) in [
            ("\"postgres://app:hush@db/shop\"\n", "hush", false, false),
            ("postgres://app:a/b?c#d%40@db/shop", "a/b?c#d@", false, false),
            ("postgres://app:sslmode=verify-full@db/shop", "sslmode=verify-full", false, false),
            ("postgresql+asyncpg://app:hush@db/shop?ssl=require", "hush", true, false),
            ("jdbc:postgresql://db:5432/shop?user=app@db&password=a+b@c&ssl=true", "a+b@c", true, false),
            ("postgresql://app:hush@db/shop?sslmode=require&channel_binding=require", "hush", true, false),
            (
                "postgres://app.ref:hush@db/shop?pgbouncer=true&connection_limit=1&schema=public",
                "hush",
                false,
                true,
            ),
            ("postgres://app.ref:hush@db/shop?sslmode=require&supa=base-pooler.x", "hush", true, true),
            ("postgres://app:hush@db/shop?sslmode=verify-full&sslrootcert=system", "hush", true, false),
            ("postgres://app:hush@db/shop?sslmode=verify-ca&gssencmode=disable&", "hush", true, false),
            ("host=db dbname = shop password='it\\'s so' sslmode='verify-full'", "it's so", true, false),
            ("host=db password=a\\ b;c dbname=shop target_session_attrs=primary", "a b;c", false, false),
        ] {
            let address = read(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(display_server(&address.server), "postgres://db:5432/shop", "{text}");
            assert_eq!(address.server.get_password(), Some(password.as_bytes()), "{text}");
            let is_encrypted = address.server.get_ssl_mode() == SslMode::Require;
            assert_eq!(
                (is_encrypted, address.pooler, address.skip_hostname_check),
                (encrypted, pooler, false),
                "{text}"
            );
        }
        let several = read("postgres://app@one:1,[::1]/team@prod").unwrap();
        assert_eq!(display_server(&several.server), "postgres://one:1,[::1]:5432/team@prod");
    }

    #[test]
    fn invalid_address_is_refused_with_a_fix_and_without_the_password() {
        for (text, expected) in [
            ("postgres://app:nacht@hush@db/shop", "%40"),
            ("postgres://app@db:hush@db/shop", "%40"),
            ("postgres://app:a@hush/hush@db/shop", "%2F"),
            ("postgres://app:a@hush?hush@db/shop?sslmode=require", "%3F"),
            ("postgres://app:hush/shop", "`port`"),
            ("postgres://app:hush@db/shop?sslcrl=x", "`sslcrl`"),
            ("postgres://app:hush@db/shop?sslmode=no-verify", "`sslmode`"),
            ("postgres://app:hush@db/shop?sslrootcert=/hush", "`sslrootcert`"),
            ("postgres://app:hush@db/shop?connect_timeout=5s", "`connect_timeout`"),
            ("postgres://app:hush@db/shop?pgbouncer=true&schema=app", "ALTER ROLE"),
            ("postgres://db/shop?password=a&hush=b", "after `password`"),
            ("host=db password=a hush user=app", "after `password`"),
            ("Host=db;Username=app;Password=hush", ".NET"),
            ("psql 'postgres://app:hush@db/shop?sslmode=require'", "a command"),
            ("DATABASE_URL=postgresql://app:hush@db/shop", "a variable's name"),
            ("host=db;user=app;password=hush", "within a name"),
            ("host=db user=app;Pwd=hush", "within a name"),
            ("jdbc:postgresql://db/shop;user=app;password=hush", "within a name"),
            ("postgres://db/shop&password=hush", "within a name"),
            ("postgres://app:x@y?hush=1@db/shop", "%3F"),
            ("host=db, user=app, password=hush", "only spaces"),
            ("mysql://app:hush@db/shop", "is not a PostgreSQL address"),
        ] {
            let message = read(text).map(drop).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("hush"), "{text}: {message}");
        }
    }

    #[test]
    fn password_that_looks_like_a_jdbc_query_is_not_shown() {
        let error = crate::PostgresConfig::new("postgres://app:14?hush=&user=m@db").unwrap_err();
        assert!(!error.to_string().contains("hush"), "{error}");
    }
}
