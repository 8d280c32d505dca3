//! Parsing of Redis addresses in their common formats. Errors never quote the address, because any part of it could
//! be a misplaced password.

use std::fmt;

use einmal::__private::address;
use einmal::InvalidSetting;
use einmal::connect::unquoted;
use percent_encoding::percent_decode_str;

/// The host and port of a server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) is_tls: bool,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// Whether the credentials had no colon, and were therefore read as a password.
    has_single_credential: bool,
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) database: u32,
    /// The name under which the Sentinels monitor the primary.
    pub(crate) primary: Option<String>,
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = self.endpoints.iter().map(|endpoint| (&endpoint.host, endpoint.port));
        f.write_str(&address::shown(
            if self.is_tls { "rediss" } else { "redis" },
            endpoints,
            &self.database.to_string(),
        ))
    }
}

fn invalid<T>(problem: &str) -> Result<T, InvalidSetting> {
    Err(InvalidSetting::new("address", problem))
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8().map_or_else(|_| text.to_owned(), Into::into)
}

impl Address {
    pub(crate) fn read(text: &str) -> Result<Self, InvalidSetting> {
        let text = unquoted(text);
        for scheme in ["redis", "valkey"] {
            address::check_start(text, scheme)?;
        }
        if text.starts_with("redis-cli") {
            return invalid("is a command line: write it as `redis://user:password@host:port`");
        }
        let is_scheme =
            |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphabetic() || b"+-".contains(&byte));
        let (scheme, rest) =
            text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("redis", text));
        let scheme = scheme.to_ascii_lowercase();
        let (scheme, kind) = scheme.split_once(['+', '-']).unwrap_or((&scheme, ""));
        if scheme == "unix" || kind == "unix" || kind == "socket" || text.starts_with('/') {
            return invalid("names a Unix socket, but only TCP is supported");
        }
        if !["redis", "rediss", "valkey", "valkeys"].contains(&scheme)
            || !["", "sentinel", "cluster"].contains(&kind)
        {
            return invalid("must begin with `redis://`, or with `rediss://` for TLS");
        }
        if [",redis://", ",rediss://"].iter().any(|next| rest.replace(' ', "").contains(next)) {
            return invalid(
                "contains several addresses: write them as one, `redis://user:password@host1:port,host2:port`",
            );
        }
        if rest.to_ascii_lowercase().replace(' ', "").contains("password=") {
            return invalid(
                "has `password=`: write it as `redis://:password@host:port` (`rediss://` for TLS), or set the password separately from the address",
            );
        }
        let mut address = Self { is_tls: ["rediss", "valkeys"].contains(&scheme), ..Self::default() };

        // Split at the last `@`, so that a password may contain any character.
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        address.has_single_credential = !login.contains(':');
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        [address.user, address.password] =
            [user, password].map(|part| (!part.is_empty()).then(|| decoded(part)));
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let port = if kind == "sentinel" { 26379 } else { 6379 };
        address.endpoints = hosts
            .split([',', ';'])
            .map(|host| parse_endpoint(host.trim(), port))
            .collect::<Result<_, _>>()?;

        for part in path.split('/').filter(|part| !part.is_empty()) {
            match part.parse() {
                Ok(database) => address.database = database,
                Err(_) if kind == "sentinel" && address.primary.is_none() => {
                    address.primary = Some(decoded(part))
                }
                Err(_) => return invalid("may only have a database number after its hosts"),
            }
        }
        if fragment == "insecure" {
            address.parameter("insecure=true")?;
        }
        address.primary = address.primary.or((!fragment.is_empty()).then(|| decoded(fragment)));
        query.split('&').filter(|pair| !pair.is_empty()).try_for_each(|pair| address.parameter(pair))?;
        Ok(address)
    }

    /// Removes the password, because one is configured separately. The `name` in `name@host` then becomes the user.
    pub(crate) fn remove_password(&mut self) {
        let password = self.password.take();
        if self.has_single_credential {
            self.user = password;
        }
    }

    fn parameter(&mut self, pair: &str) -> Result<(), InvalidSetting> {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        match (&*name.to_ascii_lowercase().replace('_', ""), &*value.to_ascii_lowercase().replace('_', "")) {
            ("db" | "database", _) => {
                self.database = value.parse().or_else(|_| invalid("must have a number as its `db`"))?
            }
            ("master" | "mastername" | "sentinelmasterid" | "servicename", _) => {
                self.primary = Some(decoded(value))
            }
            ("ssl" | "tls", "true" | "1") => self.is_tls = true,
            ("sslcertreqs", "none" | "certnone") | ("insecure" | "skipverify", "true" | "1") => {
                return invalid(
                    "disables certificate verification, which is not supported: set a trusted root certificate with `tls` instead",
                );
            }
            // These only configure other clients.
            ("protocol" | "sslcertreqs" | "family" | "decoderesponses", _)
            | ("ssl" | "tls", "false" | "0") => {}
            _ => return invalid("has an unknown parameter: the supported ones are `db`, `master` and `tls`"),
        }
        Ok(())
    }
}

fn parse_endpoint(text: &str, default: u16) -> Result<Endpoint, InvalidSetting> {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').or((!port.is_empty()).then_some(port))),
        None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    };
    if host.is_empty() || !host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:%".contains(c)) {
        return invalid("must name a host, as in `redis://localhost:6379`; put an IPv6 address in brackets");
    }
    match port.map_or(Ok(default), str::parse) {
        Ok(port) if port > 0 => Ok(Endpoint { host: host.to_owned(), port }),
        _ => invalid("must have a port from 1 to 65535 after its host; a password must be followed by `@`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_address_formats_are_parsed() {
        let cases = [
            ("localhost", "redis://localhost:6379/0", None, None, None),
            ("\u{feff} \"redis://h:1/\"\r\n", "redis://h:1/0", None, None, None),
            ("REDISS://:p%40ss@h/3?protocol=3", "rediss://h:6379/3", None, Some("p@ss"), None),
            ("redis://app:a/b?c#d@e:f=%@h:7?db=2", "redis://h:7/2", Some("app"), Some("a/b?c#d@e:f=%"), None),
            ("valkeys://secret@[::1]:7", "rediss://[::1]:7/0", None, Some("secret"), None),
            ("a:1, b:2;c", "redis://a:1,b:2,c:6379/0", None, None, None),
            ("redis+sentinel://:p@a,b:2/mine/4", "redis://a:26379,b:2/4", None, Some("p"), Some("mine")),
            ("redis-sentinel://a/4#mine", "redis://a:26379/4", None, None, Some("mine")),
            ("redis://a:26379?master_name=mine&ssl=True", "rediss://a:26379/0", None, None, Some("mine")),
        ];
        for (text, shown, user, password, primary) in cases {
            let address = Address::read(text).unwrap();
            assert_eq!(format!("{address:?}"), shown);
            assert_eq!(
                [&address.user, &address.password, &address.primary].map(Option::as_deref),
                [user, password, primary],
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_address_is_explained_without_the_password() {
        let cases = [
            ("", "must name a host"),
            ("https://:hush@h", "must begin with"),
            ("REDIS_URL=redis://:hush@h", "before `redis`"),
            ("redis-cli -h h -a hush", "command line"),
            ("unix:///run/redis.sock", "Unix socket"),
            ("h:6380,password=hush,ssl=True", "has `password=`"),
            ("redis://:hush@a:1, redis://:hush@b:2", "several addresses"),
            ("redis://app:hush", "must have a port"),
            ("redis://h:99999", "must have a port"),
            ("redis://::1", "brackets"),
            ("redis://h/hush", "database number"),
            ("redis://h?hush=1", "unknown parameter"),
            ("rediss://h?ssl_cert_reqs=CERT_NONE", "certificate"),
            ("rediss://h/#insecure", "certificate"),
        ];
        for (text, expected) in cases {
            let error = Address::read(text).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hush"), "{text}: {error}");
        }
    }
}
