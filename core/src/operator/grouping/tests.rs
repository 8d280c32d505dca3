//! Tests of grouping, mostly on the errors in `errors.txt`.

use std::collections::BTreeSet;

use super::*;
use crate::error::ErrorChain;

const BASE62: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";

fn templates() -> impl Iterator<Item = &'static str> {
    include_str!("errors.txt").lines().filter(|line| !line.starts_with('#'))
}

/// Returns the values for the placeholders of the templates.
fn values(seed: usize) -> Vec<(&'static str, String)> {
    let random = |index: usize| usize::try_from(xxh3_64(format!("{seed} {index}").as_bytes()) >> 32).unwrap();
    let text =
        |base: usize| (0..14).map(|index| char::from(BASE62.as_bytes()[random(index) % base])).collect();
    let name = ["ada", "Grace Hopper", "Zoë", "r2d2"][seed % 4];
    let day = seed % 28 + 1;
    let hex = random(0);
    let weekday = ["Mon", "Sun"][seed % 2];
    let month = ["Jan", "May", "Dec"][seed % 3];
    vec![
        ("{n}", [seed, 404, 503, 23_505, random(1) % 65_536][seed % 5].to_string()),
        ("{letters}", text(52)),
        ("{base62}", text(62)),
        ("{hex}", format!("{hex:08x}")),
        ("{uuid}", format!("{hex:08x}-aaaa-4bbb-8ccc-{:012x}", random(2))),
        ("{tenant}", ["acme", "boeing", "united", "blue-sky", "Calendly", "t42"][seed % 6].to_owned()),
        ("{host}", ["acme.solutions", "eu-1.globex.co.uk", "hooks.initech.travel"][seed % 3].to_owned()),
        ("{name}", name.to_owned()),
        ("{email}", format!("{}@{month}.example", name.replace(' ', "."))),
        ("{amount}", format!("{}{day}{}", ["", "-", "1,0"][seed % 3], ["", ".50"][seed % 2])),
        ("{ip}", format!("10.0.{day}.{}", seed % 256)),
        ("{ipv6}", format!("2001:db8::{seed:x}")),
        ("{time}", format!("2026-12-{day:02}{}", ["T03:00:00.5Z", " 23:59:01+01:00", ""][seed % 3])),
        ("{date}", format!("{weekday}, {day} {month} 2026 03:{day:02}:00")),
    ]
}

fn pattern(template: &str, values: &[(&str, String)]) -> Pattern {
    Pattern::new(&values.iter().fold(template.to_owned(), |text, (name, value)| text.replace(name, value)))
}

#[test]
fn each_cause_forms_exactly_one_group() {
    let samples = (0..einmal_services::short_or_long(60, 200)).map(values).collect::<Vec<_>>();
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();
    for template in templates() {
        let groups: BTreeSet<_> = samples.iter().map(|values| pattern(template, values).group).collect();
        if groups.len() != 1 || !seen.insert(groups.clone()) {
            wrong.push((template, groups.into_iter().take(4).collect::<Vec<_>>()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn changed_rules_have_a_new_version() {
    let patterns: Vec<_> = templates().map(|template| pattern(template, &values(7))).collect();
    let texts: String = patterns.into_iter().flat_map(|pattern| [pattern.group, pattern.variant]).collect();
    assert_eq!(
        (VERSION, xxh3_64(texts.as_bytes())),
        (4, 0x57d9_b749_f73f_a33b),
        "increase VERSION if a rule has changed"
    );
}

#[test]
fn values_of_individual_messages_create_no_variants() {
    let template = "order {n} of cus_{letters} ({email}, {uuid}) for ${amount} at {time}: HTTP 503";
    let expected = "order # of cus_<id> (<email>, #) for $# at <time>: HTTP 503";
    for seed in 0..einmal_services::short_or_long(200, 1000) {
        assert_eq!(
            pattern(template, &values(seed)),
            Pattern { group: expected.into(), variant: expected.into() }
        );
    }
}

#[test]
fn doubtful_values_are_variants_of_one_group() {
    for errors in [
        ["charging the customer: 503", "charging the customer: 402"],
        [r#"processing order: "HTTP 503""#, r#"processing order: "HTTP 402""#],
        [r#"Payment("declined")"#, r#"Payment("timeout")"#],
        ["declined: 51", "declined: 05"],
        ["declined: PAY-4012", "declined: PAY-5000"],
        ["10.0.0.1:443 is down", "10.0.0.2:443 is down"],
        ["localhost:5432 is down", "localhost:6379 is down"],
        ["eu-west-1 is down", "us-east-2 is down"],
        ["unknown variant `refund`", "unknown variant `void`"],
        ["missing field `address_line1`", "missing field `address_line2`"],
    ] {
        let [first, second] = errors.map(Pattern::new);
        assert_eq!([&first.variant, &second.variant], errors);
        assert_eq!(first.group_id("s", "r"), second.group_id("s", "r"), "{errors:?}");
        assert_ne!(first.variant_id("s", "r"), second.variant_id("s", "r"));
    }
}

#[test]
fn hosts_and_tenants_do_not_split_a_cause() {
    let hosts = [
        "acme.com",
        "eu-1.api.globex.co.uk:8443",
        "DB.INTERNAL",
        "10.0.0.1:443",
        "localhost",
        "t42.müller.de",
    ];
    let tenants = ["acme", "blue-sky", "big_corp", "t42", "17", "globex.com"];
    let cases: [(&[&str], &[&str]); 5] = [
        (&hosts, &["{}: expired", "expired for {}.", "POST https://{}/hook: expired", "peer '{}' is down"]),
        (
            &tenants,
            &[
                "tenant {}: expired",
                "expired (tenant: {})",
                "tenant_id={} expired",
                r#"{"tenantId":"{}"}"#,
                "tenant {}'s key expired",
                "GET /tenants/{}/keys",
                "host {} is down",
                "certificate for {} has expired",
            ],
        ),
        (
            &["acme", "Acme Trading Ltd", "Boeing"],
            &["expired for tenant {}", "org '{}' is gone", "Tenant {} not found"],
        ),
        (&["acme", "blue-sky"], &["expired for customer {}", "tenant-{}: expired"]),
        (
            &["acme", "blue-sky", "boeing", "united", "Globex"],
            &["unknown account {}", "no such customer: {}", "account {} not found"],
        ),
    ];
    for (names, templates) in cases {
        for template in templates {
            let groups: BTreeSet<_> =
                names.iter().map(|name| Pattern::new(&template.replace("{}", name)).group).collect();
            assert_eq!(groups.len(), 1, "{groups:?}");
        }
    }
}

#[test]
fn carried_names_are_masked_only_as_whole_words() {
    for (key, error, expected) in [
        ("acme", "ACME: no table acme.invoices", "<name>: no table <name>.invoices"),
        ("\"Müller AG\"", "syncing Müller AG failed", "syncing <name> failed"),
        ("red", "redis: expired", "redis: expired"),
        ("503", "HTTP 503", "HTTP 503"),
        ("timeout", "read timeout", "read timeout"),
        ("host", "ghost.com is down", "<host> is down"),
    ] {
        let carried = names::carried(error, [key.as_bytes()].into_iter(), std::iter::empty());
        assert_eq!(Pattern::without_names(error, &carried).group, expected);
    }
}

#[test]
fn causes_are_not_mistaken_for_names() {
    for error in [
        "tenant suspended",
        "tenant not found",
        "tenant quota exceeded",
        "tenant migration failed",
        "tenant_not_found",
        "loading the tenant: permission denied",
        "loading the tenant: NotFound",
        "tenant provisioning failed",
        "tenant exceeded quota",
        "host rejected connection",
        "host unreachable",
        "unknown account type",
        "unknown database error",
        "database file does not exist",
        "database is locked",
        r#"database: "corrupt""#,
        "schema validation failed",
        "redis: timed out",
        "host key verification failed",
        "server hung up",
        "connection to server dropped",
        "customer phone is missing",
        "missing field `order.shop`",
        "user.id is null",
        "can't read config.toml",
        "no route for invoice.paid",
        "java.net.SocketException",
    ] {
        assert_eq!(Pattern::new(error).group, error);
    }
}

#[test]
fn patterns_start_with_the_error() {
    assert_eq!(Pattern::new("a dependency is unavailable: refused").group, "refused");
    assert_eq!(Pattern::new("the handler panicked: no amount").group, "no amount (the handler panicked)");
    let error = "the handler failed with a permanent error: acme.com is down";
    assert_eq!(Pattern::new(error).group, "<host> is down");
    assert_eq!(error_heading(&format!("rejected: {error}")), "rejected: acme.com is down");
}

#[test]
fn truncated_errors_are_grouped_wherever_they_were_cut() {
    let group = |id: u64, status: u16| {
        let error = format!("order {id}: {} order {id}: HTTP {status}", "some long context ".repeat(50));
        Pattern::new(&ErrorChain::from_display(&error).shortened()).group
    };
    assert_eq!(group(1, 503), group(1_234_567, 503));
    assert_ne!(group(1, 503), group(1, 402));
}

#[test]
fn description_never_presents_one_error_as_all() {
    assert_eq!(describe([("a", 1), ("a", 2)], 3), r#""a""#);
    assert_eq!(describe([("a", 1), ("b", 3)], 4), r#""b" (3), "a" (1)"#);
    assert_eq!(describe([("a", 3)], 10), r#""a" (3) and 7 with other errors"#);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(einmal_services::short_or_long(48, 256)))]

    #[test]
    fn any_text_has_a_pattern(text in "(id|code|Dec|cus_|[-_ .,:@=?()\"'0-9aZä订…]){0,600}") {
        proptest::prop_assert_eq!(Pattern::new(&text).group.is_empty(), text.is_empty());
    }
}

#[test]
fn masked_error_keeps_its_group() {
    for error in [
        "error sending request for url (https://api.example.com/v1/mail?key=sk_live_51Hx&to=ada): timed out",
        "GET /search?q=shoes, status 502",
        "can't connect to postgres://shop:hunter2@db.example.com/shop",
        "https://8f3a9c1d@sentry.example.com/42 responded with 429",
    ] {
        let masked = ErrorChain::from_display(error).shortened();
        assert_ne!(masked, error);
        assert_eq!(Pattern::new(&masked).group, Pattern::new(error).group);
    }
}
