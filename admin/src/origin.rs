//! Checks a request's `Host` to prevent DNS rebinding, and its `Origin` to prevent cross-site request forgery.

use std::net::{IpAddr, SocketAddr};

use axum::extract::ConnectInfo;
use axum::http::header::{HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use einmal::InvalidSetting;

/// The hosts that are allowed in addition to loopback.
///
/// Other hosts are refused because an attacker can point their own domain at 127.0.0.1, and a browser would then
/// treat these pages as part of the attacker's site.
pub(crate) struct Hosts(Vec<String>);

impl Hosts {
    pub(crate) fn new(hosts: &[String]) -> Result<Self, InvalidSetting> {
        let name = |host: &String| {
            let is_bare_ipv6 = host.parse::<std::net::Ipv6Addr>().is_ok();
            let name = if is_bare_ipv6 { Some(host.to_ascii_lowercase()) } else { host_name(host) };
            name.filter(|name| !name.contains('*')).ok_or_else(|| {
                InvalidSetting::new(
                    "host",
                    format!("must be one name or address, such as ops.example.com, not {host:?}"),
                )
            })
        };
        hosts.iter().map(name).collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn allows(&self, request: &Parts) -> bool {
        let Some(name) = host(request).and_then(host_name) else { return false };
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        let peer = request.extensions.get::<ConnectInfo<SocketAddr>>();
        // In a container, requests to `localhost` come from a non-loopback peer. Allowing that host explicitly admits
        // them.
        self.0.contains(&name)
            || ((name == "localhost" || name.parse().is_ok_and(is_loopback))
                && peer.is_none_or(|peer| is_loopback(peer.ip())))
    }
}

/// Returns the request's host, including the port. HTTP/2 carries it in the URI.
pub(crate) fn host(request: &Parts) -> Option<&str> {
    match request.headers.get(HOST) {
        Some(host) => host.to_str().ok(),
        None => request.uri.authority().map(Authority::as_str),
    }
}

/// Returns the lowercase name or address in a `Host` value, without the port.
fn host_name(host: &str) -> Option<String> {
    let authority = host.parse::<Authority>().ok().filter(|_| !host.contains('@'))?;
    Some(authority.host().trim_matches(['[', ']']).to_ascii_lowercase())
}

/// Returns whether the request comes from the same origin. `Sec-Fetch-Site` decides if it is present. Browsers send
/// it only over HTTPS and to loopback, so `Origin` is the fallback.
pub(crate) fn is_same_origin(request: &Parts) -> bool {
    if let Some(site) = request.headers.get("sec-fetch-site") {
        return site == "same-origin";
    }
    let origin = request.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    let origin = origin.and_then(|origin| origin.strip_prefix("http://").or(origin.strip_prefix("https://")));
    origin.zip(host(request)).is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host))
}
