//! Protection against server-side request forgery (SSRF): a customer's webhook URL must not reach internal addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use einmal::connect::unquoted;
use einmal::{Clock, InvalidSetting, SystemClock};
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use url::Host;

use super::url::Url;
use super::with_deadline;

/// The timeout for DNS resolution in [`AddressGuard::check`].
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

type Resolver = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> + Send + Sync;

/// The reason why webhooks are not sent to a URL. It is safe to show to the customer who entered the URL, because it
/// contains no part of the URL and no IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusedUrl {
    /// The text is not a valid HTTP URL.
    #[error("{0}")]
    Malformed(&'static str),
    /// The URL does not use HTTPS, which is [required](AddressGuard::https_only).
    #[error("it must begin with `https://`")]
    NotHttps,
    /// The host has no address, or the DNS lookup failed. This can be temporary.
    #[error("its host could not be resolved; check its spelling")]
    Unresolved,
    /// The host has a non-public address of this kind, such as `private`.
    #[error("its host has an address that is not public ({0}); it must be reachable over the internet")]
    NotPublic(&'static str),
}

impl From<RefusedUrl> for InvalidSetting {
    fn from(refused: RefusedUrl) -> Self {
        Self::new("url", format!("is invalid: {refused}"))
    }
}

/// Restricts webhooks to HTTPS and to public IP addresses, except in the networks that you [allow](Self::allow).
///
/// The host is resolved once per connection, and only the resolved addresses are connected to. The connection is
/// refused if any of them is loopback, private, link-local, carrier-grade NAT, unique-local, multicast, unspecified
/// or reserved. This includes IPv4 addresses embedded in IPv6.
///
/// ```no_run
/// use einmal_http::webhook::AddressGuard;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let guard = AddressGuard::default();
/// if let Err(reason) = guard.check("https://customer.example/hooks").await {
///     println!("This URL can't be used: {reason}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct AddressGuard {
    allowed: Vec<IpNet>,
    /// `None` permits `http://` only in the `allowed` networks.
    https_only: Option<bool>,
    /// `None` uses the system's resolver.
    resolver: Option<Arc<Resolver>>,
}

impl AddressGuard {
    /// Returns a guard that allows every address.
    pub(crate) fn allow_all() -> Self {
        let all = vec![IpNet::V4(ipnet::Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())];
        Self { allowed: all, ..Self::default() }
    }

    /// Also allows a network, such as `10.1.0.0/16`, or a single address. It may be reached over `http://` too.
    ///
    /// # Errors
    /// Fails if `network` is neither a network nor an address.
    pub fn allow(mut self, network: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        let text = unquoted(network.as_ref());
        let network = text.parse().or_else(|_| text.parse().map(|one: IpAddr| one.to_canonical().into()));
        self.allowed.push(network.map_err(|_| {
            InvalidSetting::new(
                "allow",
                format!("must be a network such as `10.1.0.0/16`, or a single address, not {text:?}"),
            )
        })?);
        Ok(self)
    }

    /// Sets whether URLs that begin with `http://` are refused. By default, they are refused outside the networks that
    /// you [allow](Self::allow). `true` refuses them there too, and `false` lets webhooks cross the internet unencrypted.
    pub const fn https_only(mut self, https_only: bool) -> Self {
        self.https_only = Some(https_only);
        self
    }

    /// Uses `resolve` instead of the system's resolver.
    pub fn resolver<F, Fut>(mut self, resolve: F) -> Self
    where
        F: Fn(String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        self.resolver = Some(Arc::new(move |name| Box::pin(resolve(name))));
        self
    }

    /// Checks whether webhooks would currently be sent to `url`. Use it to validate a URL when a customer enters it.
    ///
    /// It resolves the host, with a timeout of 10 s, but does not connect. Deliveries check again, because DNS
    /// records can change.
    ///
    /// # Errors
    /// Returns the reason why the URL is refused.
    pub async fn check(&self, url: &str) -> Result<(), RefusedUrl> {
        let url = Url::parse(url)?;
        let deadline = SystemClock.monotonic() + CHECK_TIMEOUT;
        with_deadline(&SystemClock, deadline, self.addresses(&url))
            .await
            .unwrap_or(Err(RefusedUrl::Unresolved))
            .map(drop)
    }

    /// Checks the scheme, and the host if it is an IP address.
    pub(crate) fn check_without_dns(&self, url: &Url) -> Result<(), RefusedUrl> {
        match url.host {
            _ if self.https_only == Some(true) && !url.is_https => Err(RefusedUrl::NotHttps),
            Host::Ipv4(address) => self.check_address(url, address.into()),
            Host::Ipv6(address) => self.check_address(url, address.into()),
            Host::Domain(_) if self.allowed.is_empty() => self.check_public_scheme(url),
            Host::Domain(_) => Ok(()),
        }
    }

    /// Resolves the host and checks every address. On success there is at least one address.
    pub(crate) async fn addresses(&self, url: &Url) -> Result<Vec<IpAddr>, RefusedUrl> {
        self.check_without_dns(url)?;
        let found = match (&url.host, &self.resolver) {
            (Host::Ipv4(address), _) => return Ok(vec![(*address).into()]),
            (Host::Ipv6(address), _) => return Ok(vec![IpAddr::from(*address).to_canonical()]),
            (Host::Domain(name), Some(resolve)) => resolve(name.clone()).await,
            (Host::Domain(name), None) => {
                let found = tokio::net::lookup_host((name.as_str(), url.port)).await;
                found.map(|found| found.map(|address| address.ip()).collect())
            }
        };
        let found = found.ok().filter(|found| !found.is_empty()).ok_or(RefusedUrl::Unresolved)?;
        found
            .into_iter()
            .map(|address| self.check_address(url, address).map(|()| address.to_canonical()))
            .collect()
    }

    fn check_address(&self, url: &Url, address: IpAddr) -> Result<(), RefusedUrl> {
        let address = address.to_canonical();
        if self.allowed.iter().any(|network| network.contains(&address)) {
            return Ok(());
        }
        let kind = match address {
            IpAddr::V4(address) => non_public_kind_v4(address),
            IpAddr::V6(address) => non_public_kind_v6(address),
        };
        match kind {
            Some(kind) => Err(RefusedUrl::NotPublic(kind)),
            None => self.check_public_scheme(url),
        }
    }

    /// Checks the scheme of a URL whose host is outside the allowed networks.
    fn check_public_scheme(&self, url: &Url) -> Result<(), RefusedUrl> {
        if url.is_https || self.https_only == Some(false) { Ok(()) } else { Err(RefusedUrl::NotHttps) }
    }
}

/// Returns the kind of a non-public address, or `None` for a public one. Based on IANA's special-purpose address
/// registry.
const fn non_public_kind_v4(address: Ipv4Addr) -> Option<&'static str> {
    Some(match address.octets() {
        [0, ..] => "unspecified",
        [127, ..] => "loopback",
        [10, ..] | [172, 16..=31, ..] | [192, 168, ..] => "private",
        [100, 64..=127, ..] => "carrier-grade NAT",
        [169, 254, ..] => "link-local",
        [224..=239, ..] => "multicast",
        [192, 0, 0 | 2, _] | [192, 88, 99, _] | [198, 18..=19, ..] | [198, 51, 100, _] | [203, 0, 113, _] => {
            "reserved"
        }
        // The second address looks public, but reaches the host of every Azure virtual machine.
        [240..=255, ..] | [168, 63, 129, 16] => "reserved",
        _ => return None,
    })
}

/// Like [`non_public_kind_v4`]. Only `2000::/3` is allocated for public use, so everything outside it is refused.
fn non_public_kind_v6(address: Ipv6Addr) -> Option<&'static str> {
    let embedded_v4_kind =
        |high: u16, low: u16| non_public_kind_v4((u32::from(high) << 16 | u32::from(low)).into());
    Some(match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0] => "unspecified",
        [0, 0, 0, 0, 0, 0, 0, 1] => "loopback",
        // NAT64: on an IPv6-only network, every IPv4 host has such an address, so check the embedded one.
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => return embedded_v4_kind(high, low),
        [0xfc00..=0xfdff, ..] => "unique-local",
        [0xfe80..=0xfebf, ..] => "link-local",
        [0xff00..=0xffff, ..] => "multicast",
        // Teredo and other protocols, documentation, and 6to4.
        [0x2001, 0..=0x1ff | 0xdb8, ..] | [0x3fff, 0..=0xfff, ..] | [0x2002, ..] => "reserved",
        // ISATAP.
        [0x2000..=0x3fff, _, _, _, 0 | 0x200, 0x5efe, high, low] => return embedded_v4_kind(high, low),
        [0x2000..=0x3fff, ..] => return None,
        _ => "reserved",
    })
}

impl fmt::Debug for AddressGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AddressGuard");
        debug.field("allowed", &self.allowed).field("https_only", &self.https_only).finish_non_exhaustive()
    }
}
