//! Parses addresses, durations and times. An error must never contain the password.
//!
//! The input is the text. Nothing connects: the configurations are only built.

#![no_main]

// Its only public entry point reads the environment of the process.
#[allow(dead_code, reason = "only the parsers are called")]
#[path = "../../app/src/service/environment/values.rs"]
mod values;

use einmal::operator::time::{Zone, rfc3339};
use einmal::{InvalidSetting, Timestamp};
use einmal_amqp::AmqpConfig;
use einmal_fuzz::{reached, seeds};
use einmal_mqtt::MqttConfig;
use einmal_postgres::PostgresConfig;
use einmal_redis::RedisConfig;
use percent_encoding::percent_decode_str;

/// Is inserted into the password. It is valid in every part of an address, so a parser can mistake it for any of them.
const MARKER: &str = "zq7marker";
const FILE_PARAMETERS: [&str; 5] = ["sslrootcert", "sslcert", "sslkey", "certfile", "keyfile"];

type Parse = fn(&str) -> Result<String, InvalidSetting>;

/// Each parser returns the `Debug` output of its configuration.
const PARSERS: [(&str, Parse); 4] = [
    ("AMQP", |text| AmqpConfig::builder(text, "q").build().map(|it| format!("{it:?}"))),
    ("MQTT", |text| MqttConfig::builder(text, "t", "name").build().map(|it| format!("{it:?}"))),
    ("PostgreSQL", |text| PostgresConfig::new(text).map(|it| format!("{it:?}"))),
    ("Redis", |text| RedisConfig::new(text).map(|it| format!("{it:?}"))),
];

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    if let Ok(text) = str::from_utf8(input) {
        check_address(text);
        check_time(text);
    }
});

fn check_address(text: &str) {
    // The parsers would read whichever file the fuzzer names.
    let decoded = percent_decode_str(text).decode_utf8_lossy();
    if FILE_PARAMETERS.iter().any(|name| decoded.contains(name)) || decoded.contains(MARKER) {
        return;
    }
    for (name, parse) in PARSERS {
        if parse(text).is_ok() {
            reached(name);
        }
        for (at, is_plain) in password_offsets(text) {
            let marked = format!("{}{MARKER}{}", &text[..at], &text[at..]);
            match parse(&marked) {
                Err(error) => {
                    reached("an error for an address with a password");
                    assert!(!format!("{error} {error:?}").contains(MARKER), "{name}: {marked:?}: {error}");
                }
                // With an unescaped delimiter, the address can have a second valid reading.
                Ok(shown) => assert!(!is_plain || !shown.contains(MARKER), "{name}: {marked:?}: {shown}"),
            }
        }
    }
}

/// Returns the start, the middle and the end of the password as its user would see it, even if it lacks escapes. The
/// flag says whether the password has no delimiter.
fn password_offsets(text: &str) -> Vec<(usize, bool)> {
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric());
    let in_url = || {
        let (scheme, rest) = text.split_once("://")?;
        let (user, password) = rest.rsplit_once('@')?.0.split_once(':')?;
        // After a second scheme, the last `@` belongs to another address of a list.
        let is_login = is_word(scheme) && is_word(user) && !password.contains("://");
        is_login.then_some((scheme.len() + user.len() + "://:".len(), password))
    };
    let in_parameter = || {
        let (before, rest) = text.split_once("password=")?;
        let (is_parameter, end) = match before.contains("://") {
            true => (before.contains('?') && before.ends_with(['?', '&']), rest.find('&')),
            false => {
                let is_word_start = before.is_empty() || before.ends_with(' ');
                (is_word_start && !before.contains(['\'', '\\']), rest.find(char::is_whitespace))
            }
        };
        is_parameter.then(|| (before.len() + "password=".len(), &rest[..end.unwrap_or(rest.len())]))
    };
    let Some((start, password)) = in_url().or_else(in_parameter) else { return Vec::new() };
    let is_plain = is_word(password) && !text.contains("password=");
    let offsets =
        [0, password.len() / 2, password.len()].into_iter().filter(|at| password.is_char_boundary(*at));
    offsets.map(|at| (start + at, is_plain)).collect()
}

fn check_time(text: &str) {
    const NOW: Timestamp = Timestamp::from_micros(1_798_372_800_000_000);
    if einmal::__private::parse_duration(text).is_ok() {
        reached("a duration");
    }
    for parse in [values::concurrency, values::rate_limit, values::retention] {
        if parse(text).is_ok() {
            reached("the value of a variable");
        }
    }
    for at in [Zone::Utc.parse(text, NOW), Zone::Utc.parse_end(text, NOW)].into_iter().flatten() {
        reached("a time");
        let printed = rfc3339(at);
        assert_eq!(Zone::Utc.parse(&printed, NOW).map(rfc3339), Ok(printed));
    }
}

fn write_seeds() {
    let addresses = ["amqp/src/config/address.rs", "postgres/src/address.rs", "redis/src/address.rs"];
    let addresses: Vec<_> = addresses.into_iter().flat_map(seeds::literals).collect();
    let mqtt = addresses.iter().filter_map(|it| Some(format!("mqtt{}", it.strip_prefix("redis")?)));
    let times = [
        "core/src/operator/time/tests.rs",
        "core/src/clock/duration.rs",
        "app/src/service/environment/values.rs",
    ];
    let times: Vec<_> = times.into_iter().flat_map(seeds::literals).collect();
    let times = times.iter().flat_map(|spellings| spellings.split('|').map(str::to_owned));
    seeds::write("addresses", addresses.iter().cloned().chain(mqtt).chain(times).map(String::into_bytes));
}
