//! Parses service URLs, and redacts them for display.

use percent_encoding::percent_decode_str;

/// The parts of an address like `amqp://user:password@host:5672/vhost`.
#[derive(Clone, PartialEq, Eq)]
pub struct Url {
    /// The part before `://`.
    pub scheme: String,
    /// The percent-decoded user name.
    pub user: Option<String>,
    /// The percent-decoded password.
    pub password: Option<String>,
    /// The host, without the brackets of an IPv6 address.
    pub host: String,
    /// The port, if the URL has one.
    pub port: Option<u16>,
    /// The percent-decoded path without its leading slash, or `None` if it is empty.
    pub path: Option<String>,
}

/// Leaves out the password.
impl std::fmt::Debug for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Url({}://{}:{:?})", self.scheme, self.host, self.port)
    }
}

impl Url {
    /// Parses a URL. Returns `None` if it is invalid or has no host.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // The `url` crate's Unicode tables would slow down the first build of `cargo xtask`.
        let uri: http::Uri = text.trim().parse().ok()?;
        let (authority, host) = (uri.authority()?.as_str(), uri.host().filter(|host| !host.is_empty())?);
        let login = authority.rsplit_once('@').map_or("", |(login, _)| login);
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let not_empty = |text: &str| (!text.is_empty()).then(|| decode(text));
        Some(Self {
            scheme: uri.scheme_str()?.to_owned(),
            user: not_empty(user),
            password: not_empty(password),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: if authority.ends_with(host) { None } else { Some(uri.port_u16()?) },
            path: uri.path().strip_prefix('/').and_then(not_empty),
        })
    }
}

/// Returns `address` with its password masked, and without query parameters, which might contain a password too.
#[must_use]
pub fn redact_url(address: &str) -> String {
    let Some((scheme, rest)) = address.split_once("://") else {
        return address.to_owned();
    };
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    match rest.rsplit_once('@') {
        Some((login, location)) => match login.split_once(':') {
            Some((user, _)) => format!("{scheme}://{user}:***@{location}"),
            None => format!("{scheme}://{login}@{location}"),
        },
        None => format!("{scheme}://{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_parts_are_parsed_and_decoded() {
        let url = Url::parse("amqp://a%40b:c%3Ad@[::1]:5673/%2f?heartbeat=5").unwrap();
        assert_eq!(url.scheme, "amqp");
        assert_eq!(url.user.as_deref(), Some("a@b"));
        assert_eq!(url.password.as_deref(), Some("c:d"));
        assert_eq!((url.host.as_str(), url.port), ("::1", Some(5673)));
        assert_eq!(url.path.as_deref(), Some("/"));
        assert!(!format!("{url:?}").contains("c:d"));
    }

    #[test]
    fn only_scheme_and_host_are_required() {
        let url = Url::parse("redis://localhost").unwrap();
        assert_eq!((url.user, url.password, url.path), (None, None, None));
        assert_eq!((url.host.as_str(), url.port), ("localhost", None));
        let url = Url::parse("redis://:secret@localhost:1/").unwrap();
        assert_eq!((url.user, url.password.as_deref()), (None, Some("secret")));
        assert_eq!(url.path, None);
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for text in ["", "localhost:1", "redis://", "redis://:1", "redis://h:notaport", "amqp://[::1"] {
            assert_eq!(Url::parse(text), None, "{text}");
        }
    }

    #[test]
    fn passwords_with_special_characters_are_preserved() {
        for password in ["100%", "%zz%2", "se@cret", "a!$&*=+"] {
            let url = Url::parse(&format!("redis://u:{password}@h:1")).unwrap();
            assert_eq!((url.password.as_deref(), url.host.as_str()), (Some(password), "h"));
        }
    }

    #[test]
    fn passwords_are_redacted() {
        assert_eq!(redact_url("127.0.0.1:9092,127.0.0.2:9092"), "127.0.0.1:9092,127.0.0.2:9092");
        assert_eq!(redact_url("amqp://u:se@cret@h:1/v"), "amqp://u:***@h:1/v");
        assert_eq!(redact_url("postgres://u@h/db?password=secret"), "postgres://u@h/db");
    }
}
