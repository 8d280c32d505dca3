//! Parses a broker address in the forms that people commonly write, into one lapin URI for each node.

use einmal::__private::address::{check_name, check_start, has_host, shown, unescaped};
use einmal::__private::{Pem, log_early, trust_also_pem, with_identity_pem};
use einmal::connect::unquoted;
use einmal::{InvalidSetting, Tls};
use lapin::uri::{AMQPScheme, AMQPUri};

/// The nodes of one cluster, and a virtual host in it.
#[derive(Clone)]
pub(crate) struct Address {
    /// The first node. The others have the same scheme and virtual host.
    pub(crate) first: AMQPUri,
    others: Vec<AMQPUri>,
    /// Whether the virtual host may be part of a password. `amqp://app:4711/x@broker` names either the virtual host
    /// `x@broker` or the password `4711/x`.
    pub(crate) is_ambiguous: bool,
    query: String,
}

fn invalid(problem: impl Into<String>) -> InvalidSetting {
    InvalidSetting::new("address", problem)
}

impl Address {
    /// Parses `text`. If given, `user` and `vhost` override the values in it.
    pub(crate) fn read(text: &str, user: Option<&str>, vhost: Option<&str>) -> Result<Self, InvalidSetting> {
        let mut nodes = Vec::new();
        let mut is_ambiguous = false;
        let mut queries = Vec::new();
        check_start(unquoted(text), "amqp")?;
        for url in urls(unquoted(text)) {
            let (scheme, rest) = url
                .split_once("://")
                .ok_or_else(|| invalid(format!("{EXPECTED_FORMAT}: it has no `://`")))?;
            let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
            let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
            let may_be_login = rest.contains('@') && authority.contains(':') && !authority.contains('@');
            if has_host(path) || has_host(query) || (may_be_login && query.contains('@')) {
                return Err(unescaped());
            }
            is_ambiguous |= may_be_login;
            queries.push(query);
            for authority in authorities(authority) {
                // The parser's errors never contain the credentials.
                let unparsable = |reason| {
                    if rest.contains('@') {
                        unescaped()
                    } else {
                        invalid(format!("{EXPECTED_FORMAT}: {reason}"))
                    }
                };
                let mut node: AMQPUri =
                    format!("{scheme}://{authority}{rest}").parse().map_err(unparsable)?;
                check_name(&node.authority.host).and(check_name(&node.vhost))?;
                node.authority.userinfo.username =
                    user.map_or(node.authority.userinfo.username, str::to_owned);
                node.vhost = vhost.map_or(node.vhost, str::to_owned);
                if *node.query.heartbeat.get_or_insert(30) == 0 {
                    return Err(invalid(
                        "must not turn heartbeats off: a dead connection would not be detected",
                    ));
                }
                nodes.push(node);
            }
        }
        let (first, others) = nodes.split_first().ok_or_else(|| invalid(EXPECTED_FORMAT))?;
        if others.iter().any(|other| other.scheme != first.scheme || other.vhost != first.vhost) {
            return Err(invalid("must have the same scheme and virtual host for each of its hosts"));
        }
        if first.vhost.is_empty() {
            return Err(invalid(
                "has a vhost with no name: for the vhost `/` leave the last slash out, or write /%2F",
            ));
        }
        Ok(Self { first: first.clone(), others: others.to_vec(), is_ambiguous, query: queries.join("&") })
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &AMQPUri> + Clone {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.first.scheme == AMQPScheme::AMQPS
    }

    /// Returns `tls` with the certificate files from RabbitMQ's URI parameters added, unless `tls` already has such
    /// certificates. Warns of parameters that have no effect.
    pub(crate) fn read_parameters(&self, mut tls: Tls) -> Result<Tls, InvalidSetting> {
        let mut certificate = None;
        let mut key = None;
        let lacks_identity = self.is_encrypted() && tls.certificate_and_key().is_none();
        for (name, value) in form_urlencoded::parse(self.query.as_bytes()) {
            match &*name {
                "heartbeat" | "frame_max" | "channel_max" | "connection_timeout" | "auth_mechanism" => {}
                "verify" if value == "verify_peer" => {}
                "cacertfile" if self.is_encrypted() && tls.roots(true).own.is_none() => {
                    tls = trust_also_pem(tls, Pem::from_parameter(&name, &value)?);
                }
                "certfile" if lacks_identity => certificate = Some(Pem::from_parameter(&name, &value)?),
                "keyfile" if lacks_identity => key = Some(Pem::from_parameter(&name, &value)?),
                _ if name.contains('@') => return Err(unescaped()),
                // Don't log the name, because it may be the rest of an unescaped password.
                _ if self.query.contains('@') => {
                    log_early!(WARN; "a parameter of the broker's address has no effect")
                }
                _ => {
                    log_early!(WARN, parameter = format!("{:?}", name); "a parameter of the broker's address has no effect")
                }
            }
        }
        Ok(match certificate {
            // One file can contain both the certificate and the key.
            Some(certificate) => with_identity_pem(tls, certificate.clone(), key.unwrap_or(certificate)),
            None => tls,
        })
    }

    /// Formats the address of `nodes` for logs and errors, without credentials.
    pub(crate) fn shown<'a>(&self, nodes: impl IntoIterator<Item = &'a AMQPUri>) -> String {
        let AMQPUri { scheme, vhost, .. } = &self.first;
        if self.is_ambiguous {
            return format!("{scheme}://… (it has an `@` after a `/`: in a password write that as %2F)");
        }
        shown(
            &scheme.to_string(),
            nodes.into_iter().map(|node| (&node.authority.host, node.authority.port)),
            vhost,
        )
    }
}

const EXPECTED_FORMAT: &str = "must be like amqp://user:password@host/vhost, or amqps://… for TLS";

/// Splits a list of complete addresses. Spring separates them with commas, and Celery with semicolons.
fn urls(text: &str) -> Vec<&str> {
    let is_separator = |c: char| c == ',' || c == ';' || c.is_whitespace();
    let mut urls = Vec::new();
    let mut rest = text;
    loop {
        let mut halves = rest.match_indices("amqp").map(|(index, _)| rest.split_at(index));
        let starts_address = |next: &str| next.starts_with("amqp://") || next.starts_with("amqps://");
        let Some((url, next)) =
            halves.find(|(url, next)| url.ends_with(is_separator) && starts_address(next))
        else {
            urls.push(rest);
            return urls;
        };
        urls.push(url.trim_end_matches(is_separator));
        rest = next;
    }
}

/// Splits `user:password@one,two` or `user:password@one,user:password@two` into its hosts, each with the credentials.
fn authorities(all: &str) -> Vec<String> {
    let has_login = |part: &str| part.split_once('@').is_some_and(|(login, _)| login.contains(':'));
    let hosts_from =
        if all.split(',').all(has_login) { 0 } else { all.rfind('@').map_or(0, |index| index + 1) };
    let (login, hosts) = all.split_at(hosts_from);
    // Drop a trailing comma, because lapin would read the empty host after it as localhost.
    hosts.trim_matches(',').split(',').map(|host| format!("{login}{}", host.trim())).collect()
}

#[cfg(test)]
mod tests {
    use crate::AmqpConfig;

    #[test]
    fn common_address_forms_are_parsed_and_redacted() {
        for (text, shown, password) in [
            ("amqp://app:hush@broker/shop\n", "amqp://broker:5672/shop", "hush"),
            ("\u{feff}\"amqp://app:hush@broker//\"\r\n", "amqp://broker:5672//", "hush"),
            ("amqp://app:hush%2F1@[::1]:1/%2f?locale=en", "amqp://[::1]:1//", "hush/1"),
            ("amqp://app:hush@7,7@broker", "amqp://broker:5672//", "hush@7,7"),
            ("amqp://host/team@prod", "amqp://host:5672/team@prod", "guest"),
            ("amqp://app:hush@host:1/team@prod", "amqp://host:1/team@prod", "hush"),
            ("amqp://app:4711/hush@broker", "%2F", "guest"),
            ("amqp://app:hush@a:1, b,/shop", "amqp://a:1,b:5672/shop", "hush"),
            ("amqp://app:hush@a:1,app:hush@b:2/shop", "amqp://a:1,b:2/shop", "hush"),
            ("amqp://app:hush@a:1, amqp://app:hush@b:2", "amqp://a:1,b:2//", "hush"),
            ("amqp://app:hush@a:1/shop;amqp://app:hush@b:2/shop", "amqp://a:1,b:2/shop", "hush"),
        ] {
            let config = AmqpConfig::builder(text, "q").build().unwrap();
            let debug = format!("{config:?}");
            assert!(debug.contains(shown) && !debug.contains("hush") && !debug.contains("4711"), "{debug}");
            assert!(
                config.address.nodes().all(|node| node.authority.userinfo.password == password),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_address_is_rejected_with_a_fix_and_without_its_password() {
        for (text, expected) in [
            ("amqp://app:4711/hush@broker:5672/shop", "%2F"),
            ("amqp://app:4711/hush@broker/shop", "%2F"),
            ("amqp://app:hush/hush@broker", "%2F"),
            ("amqp://app:a@hush/hush@broker/shop", "%40"),
            ("amqp://app:4711?hush@broker", "%3F"),
            ("amqp://app:a@hush?hush@broker", "%3F"),
            ("amqp://app:4711#hush@broker", "%23"),
            ("amqp://app:hush@broker/", "vhost with no name"),
            ("amqp://app:hush@a,amqp://b/shop", "the same scheme and virtual host"),
            ("amqp://broker/shop;password=hush", "within a name"),
            ("amqp://broker;password=hush", "within a name"),
            ("export AMQP_URL='amqp://app:hush@broker'", "a variable's name"),
            ("amqp+ssl://app:hush@broker", "amqps://"),
            ("app:hush@broker:5672", "no `://`"),
            ("https://app:hush@broker:15672", "must be like amqp://"),
            ("amqps://broker?cacertfile=/hush", "`cacertfile`"),
        ] {
            let error = AmqpConfig::builder(text, "q").build().unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("hush") && !error.contains("4711"),
                "{text}: {error}"
            );
        }
    }
}
