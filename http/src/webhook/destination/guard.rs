//! Which addresses may be connected to. Whoever types a URL must not reach what only this machine can.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use einmal::connect::unquoted;
use einmal::{Clock, InvalidSetting, SystemClock};
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use url::Host;

use super::endpoint::Url;
use super::until;

/// How long a customer waits for the check of a name.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

type Resolver = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> + Send + Sync;

/// Why no webhook is sent to a URL. It can be shown to who has typed that: it repeats no part of it, and no address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusedUrl {
    /// It is no URL of HTTP.
    #[error("{0}")]
    Malformed(&'static str),
    /// It is not encrypted, and [must be](AddressGuard::https_only).
    #[error("it must begin with `https://`")]
    NotHttps,
    /// Its host has no address, or the name server has not answered. That can pass.
    #[error("no address is found for its host; check its spelling")]
    Unresolved,
    /// An address of its host is of this kind, such as `private`.
    #[error("its host has an address that is not public ({0}); it must be reached over the internet")]
    NotPublic(&'static str),
}

impl From<RefusedUrl> for InvalidSetting {
    fn from(refused: RefusedUrl) -> Self {
        Self::new("url", format!("can't be used: {refused}"))
    }
}

/// Lets webhooks go to public addresses only.
///
/// For each connection the host is resolved once. If any of its addresses is loopback, private, link-local, carrier-grade NAT,
/// unique-local, multicast, unspecified or reserved, also as IPv4 inside IPv6, none is connected to. Otherwise only these are.
#[derive(Clone, Default)]
#[must_use]
pub struct AddressGuard {
    allowed: Vec<IpNet>,
    https_only: bool,
    /// The system's, unless it is set.
    resolver: Option<Arc<Resolver>>,
}

impl AddressGuard {
    pub(super) fn open() -> Self {
        let all = vec![IpNet::V4(ipnet::Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())];
        Self { allowed: all, ..Self::default() }
    }

    /// Allows a network too, such as `10.1.0.0/16`, or one address.
    ///
    /// # Errors
    /// When it is neither.
    pub fn allow(mut self, network: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        let text = unquoted(network.as_ref());
        let network = text.parse().or_else(|_| text.parse().map(|one: IpAddr| one.to_canonical().into()));
        self.allowed.push(network.map_err(|_| {
            InvalidSetting::new(
                "allow",
                format!("must be one network, as `10.1.0.0/16`, or one address, not {text:?}"),
            )
        })?);
        Ok(self)
    }

    /// Refuses URLs that begin with `http://`. By default they are taken.
    pub const fn https_only(mut self, https_only: bool) -> Self {
        self.https_only = https_only;
        self
    }

    /// Asks `resolve` for the addresses of a name, and not the system.
    pub fn resolver<F, Fut>(mut self, resolve: F) -> Self
    where
        F: Fn(String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        self.resolver = Some(Arc::new(move |name| Box::pin(resolve(name))));
        self
    }

    /// Whether webhooks would be sent to `url` now: for the form into which your customer types it. It resolves the host, for
    /// 10 s at most, and connects to nothing. Deliveries check again, since a name can change its addresses.
    ///
    /// # Errors
    /// Says why not.
    pub async fn check(&self, url: &str) -> Result<(), RefusedUrl> {
        let (url, deadline) = (Url::parse(url)?, SystemClock.monotonic() + CHECK_TIMEOUT);
        until(&SystemClock, deadline, self.addresses(&url))
            .await
            .unwrap_or(Err(RefusedUrl::Unresolved))
            .map(drop)
    }

    /// What can be told without a resolver.
    pub(super) fn check_without_dns(&self, url: &Url) -> Result<(), RefusedUrl> {
        match url.host {
            _ if self.https_only && !url.is_https => Err(RefusedUrl::NotHttps),
            Host::Ipv4(address) => self.check_address(address.into()),
            Host::Ipv6(address) => self.check_address(address.into()),
            Host::Domain(_) => Ok(()),
        }
    }

    /// At least one, and each of them checked.
    pub(super) async fn addresses(&self, url: &Url) -> Result<Vec<IpAddr>, RefusedUrl> {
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
            .map(|address| self.check_address(address).map(|()| address.to_canonical()))
            .collect()
    }

    fn check_address(&self, address: IpAddr) -> Result<(), RefusedUrl> {
        let address = address.to_canonical();
        if self.allowed.iter().any(|network| network.contains(&address)) {
            return Ok(());
        }
        let kind = match address {
            IpAddr::V4(address) => kind_of_v4(address),
            IpAddr::V6(address) => kind_of_v6(address),
        };
        kind.map_or(Ok(()), |kind| Err(RefusedUrl::NotPublic(kind)))
    }
}

/// `None` when it is public. After IANA's registry of special addresses.
const fn kind_of_v4(address: Ipv4Addr) -> Option<&'static str> {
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
        // The second looks public, and is the host of each machine in Azure.
        [240..=255, ..] | [168, 63, 129, 16] => "reserved",
        _ => return None,
    })
}

/// Only `2000::/3` is given out, so that what is not known here is refused.
fn kind_of_v6(address: Ipv6Addr) -> Option<&'static str> {
    let inside = |high: u16, low: u16| kind_of_v4((u32::from(high) << 16 | u32::from(low)).into());
    Some(match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0] => "unspecified",
        [0, 0, 0, 0, 0, 0, 0, 1] => "loopback",
        // NAT64: on a network without IPv4 every such host has one of these.
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => return inside(high, low),
        [0xfc00..=0xfdff, ..] => "unique-local",
        [0xfe80..=0xfebf, ..] => "link-local",
        [0xff00..=0xffff, ..] => "multicast",
        // Teredo and other protocols, documentation, and 6to4.
        [0x2001, 0..=0x1ff | 0xdb8, ..] | [0x3fff, 0..=0xfff, ..] | [0x2002, ..] => "reserved",
        // ISATAP.
        [0x2000..=0x3fff, _, _, _, 0 | 0x200, 0x5efe, high, low] => return inside(high, low),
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
