//! Tests of `AddressGuard`: which addresses a webhook may be sent to.
//!
//! Non-loopback addresses are passed only to `check`, which never connects. Deliveries use only the addresses of the
//! test's own listeners, so even a broken guard cannot reach another host.

use std::net::IpAddr;
use std::sync::Mutex;

use einmal_http::webhook::RefusedUrl;

use super::customers::{EndpointRegistry, builder_with_guard};
use super::*;

/// Adds a fake resolver to `guard`. Also returns a function that sets the resolved addresses, and a lookup counter.
fn with_fake_resolver(guard: AddressGuard) -> (AddressGuard, impl Fn(&[&str]), Arc<AtomicUsize>) {
    let (resolved, lookups) = (Arc::<Mutex<Vec<IpAddr>>>::default(), Arc::<AtomicUsize>::default());
    let (read, counted) = (Arc::clone(&resolved), Arc::clone(&lookups));
    let guard = guard.resolver(move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
        std::future::ready(Ok(read.lock().unwrap().clone()))
    });
    let set =
        move |all: &[&str]| *resolved.lock().unwrap() = all.iter().map(|it| it.parse().unwrap()).collect();
    (guard, set, lookups)
}

#[tokio::test]
async fn non_public_addresses_are_refused_in_every_notation() {
    let (guard, _, lookups) = with_fake_resolver(AddressGuard::default());
    for (kind, hosts) in [
        (
            "loopback",
            "127.0.0.1 127.255.0.9 127.1 2130706433 0x7f000001 0177.0.0.1 0x7f.1 127.0.0.1. %31%32%37.0.0.1",
        ),
        (
            "loopback",
            "１２７。０。０。１ public.test@127.0.0.1 127.0.0.1\\@public.test 127.0.0.1#@public.test",
        ),
        ("loopback", "[::1] [0:0:0:0:0:0:0:1] [::ffff:127.0.0.1] [::FFFF:7f00:1] [64:ff9b::7f00:1]"),
        ("unspecified", "0 0.0.0.0 0.1.2.3 [::] [::ffff:0:0]"),
        ("private", "10.0.0.1 172.16.0.0 172.31.255.255 192.168.1.1 [::ffff:10.0.0.1] [2a00::5efe:10.0.0.1]"),
        ("carrier-grade NAT", "100.64.0.0 100.127.255.255"),
        ("link-local", "169.254.0.1 [fe80::1] [febf::1] [64:ff9b::169.254.0.1]"),
        ("unique-local", "[fc00::1] [fdff::1]"),
        ("multicast", "224.0.0.1 239.255.255.255 [ff02::1]"),
        (
            "reserved",
            "192.0.0.1 192.0.2.1 192.88.99.1 198.18.0.0 198.19.255.255 198.51.100.1 203.0.113.1 240.0.0.1",
        ),
        ("reserved", "255.255.255.255 [::127.0.0.1] [::ffff:0:127.0.0.1] [64:ff9b:1::1] [100::1] [2001::1]"),
        ("reserved", "[2001:db8::1] [2002:7f00:1::] [3fff::1] [5f00::1] [fec0::1]"),
        (
            "",
            "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 172.15.255.255 172.32.0.0 198.20.0.0",
        ),
        ("", "223.255.255.255 [2001:200::1] [2a00::1] [::ffff:11.0.0.0] [64:ff9b::11.0.0.0]"),
    ] {
        let expected = if kind.is_empty() { Ok(()) } else { Err(RefusedUrl::NotPublic(kind)) };
        for host in hosts.split(' ') {
            assert_eq!(guard.check(&format!("https://{host}/hooks")).await, expected, "{host}");
        }
    }
    assert_eq!(lookups.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn every_resolved_address_must_be_public_or_allowed() {
    let guard = AddressGuard::default().allow(" 10.1.0.0/16\n").unwrap().allow("fd00::1").unwrap();
    let (guard, set_resolved, _) = with_fake_resolver(guard.https_only(true));
    for (addresses, expected) in [
        (&["11.0.0.0", "2a00::1"][..], Ok(())),
        (&["11.0.0.0", "10.2.0.1"], Err(RefusedUrl::NotPublic("private"))),
        (&["::ffff:127.0.0.1", "11.0.0.0"], Err(RefusedUrl::NotPublic("loopback"))),
        (&["10.1.2.3", "::ffff:10.1.2.3", "fd00::1"], Ok(())),
        (&["fd00::2"], Err(RefusedUrl::NotPublic("unique-local"))),
        (&[], Err(RefusedUrl::Unresolved)),
    ] {
        set_resolved(addresses);
        assert_eq!(guard.check(" https://hooks.test/\n").await, expected, "{addresses:?}");
    }
    assert_eq!(guard.check("http://10.1.0.1/").await, Err(RefusedUrl::NotHttps));
    assert_eq!(guard.allow("10.0.0.0/33").unwrap_err().field(), "allow");
    let by_the_system = AddressGuard::default().check("https://localhost/").await;
    assert_eq!(by_the_system, Err(RefusedUrl::NotPublic("loopback")));
}

#[tokio::test]
async fn plain_http_is_refused_outside_the_allowed_networks() {
    let internal = || AddressGuard::default().allow("10.1.0.0/16").unwrap();
    let refused = Err(RefusedUrl::NotHttps);
    for (guard, addresses, expected) in [
        (AddressGuard::default(), &["11.0.0.0"][..], refused),
        (internal(), &["11.0.0.0"], refused),
        (internal(), &["10.1.0.1", "11.0.0.0"], refused),
        (internal(), &["10.1.0.1"], Ok(())),
        (internal().https_only(true), &["10.1.0.1"], refused),
        (AddressGuard::default().https_only(false), &["11.0.0.0"], Ok(())),
        (AddressGuard::default().https_only(false), &["10.1.0.1"], Err(RefusedUrl::NotPublic("private"))),
    ] {
        let (guard, set_resolved, _) = with_fake_resolver(guard);
        set_resolved(addresses);
        for host in ["hooks.test", addresses[addresses.len() - 1]] {
            assert_eq!(guard.check(&format!("http://{host}/")).await, expected, "{guard:?} {host}");
        }
    }
}

#[tokio::test]
async fn delivery_to_a_customer_over_plain_http_fails_before_its_host_is_resolved() {
    let mock = Mock::new().await;
    let (guard, set_resolved, lookups) = with_fake_resolver(AddressGuard::default());
    set_resolved(&["127.0.0.1"]);
    let registry = EndpointRegistry::new([("ann", format!("http://hooks.test:{}/", mock.address.port()))]);
    let destination = builder_with_guard(&registry, guard).build().unwrap();
    let refused = deliver(&destination, message_with("200").address("ann")).await.unwrap_err();
    assert!(refused.blame() == ErrorClass::Failed && refused.to_string().contains("`https://`"), "{refused}");
    assert_eq!((lookups.load(Ordering::SeqCst), mock.connections()), (0, 0));
}

#[tokio::test]
async fn customer_endpoint_on_loopback_is_refused_by_default() {
    let mock = Mock::new().await;
    let destination =
        WebhookDestination::to_endpoints(EndpointRegistry::new([("ann", mock.url())])).build().unwrap();
    assert_eq!(error_class(&destination, message_with("200").address("ann")).await, Some(ErrorClass::Failed));
    assert_eq!(mock.connections(), 0);
}

/// 127.0.0.2 is explicitly allowed, and plays the role of a public address. Only Linux has it without configuration.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn dns_rebinding_to_loopback_is_refused() {
    let inside = Mock::new().await;
    let public = Mock::bind(&format!("127.0.0.2:{}", inside.address.port()), None).await;
    let url = format!("http://hooks.test:{}/", inside.address.port());
    let (guard, set_resolved, lookups) =
        with_fake_resolver(AddressGuard::default().allow("127.0.0.2").unwrap());
    set_resolved(&["127.0.0.2"]);
    assert_eq!(guard.check(&url).await, Ok(()));

    let destination = builder_with_guard(&EndpointRegistry::new([("ann", url)]), guard).build().unwrap();
    for addresses in [&["127.0.0.1"][..], &["127.0.0.2", "127.0.0.1"], &["::ffff:127.0.0.1"]] {
        set_resolved(addresses);
        let refused = deliver(&destination, message_with("200").address("ann")).await.unwrap_err();
        assert!(
            refused.blame() == ErrorClass::Failed && refused.to_string().contains("loopback"),
            "{refused}"
        );
    }
    assert_eq!((inside.connections(), public.connections()), (0, 0));

    set_resolved(&["127.0.0.2"]);
    lookups.store(0, Ordering::SeqCst);
    assert_eq!(error_class(&destination, message_with("200").address("ann")).await, None);
    assert_eq!((lookups.load(Ordering::SeqCst), inside.connections(), public.requests()), (1, 0, 1));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn next_address_is_tried_when_a_connection_is_refused() {
    let mock = Mock::new().await;
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 2], mock.address.port()).into()).unwrap();
    let (guard, set_resolved, _) = with_fake_resolver(AddressGuard::default().allow("127.0.0.0/8").unwrap());
    set_resolved(&["127.0.0.2", "127.0.0.1"]);
    let registry = EndpointRegistry::new([("ann", format!("http://hooks.test:{}/", mock.address.port()))]);
    assert_eq!(
        error_class(
            &builder_with_guard(&registry, guard).build().unwrap(),
            message_with("200").address("ann")
        )
        .await,
        None
    );
}
