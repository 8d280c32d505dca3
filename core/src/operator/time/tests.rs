//! Tests of the time parser and printer.

use super::*;

/// 2026-12-27 12:00:00 UTC.
const NOW: Timestamp = Timestamp::from_micros(1_798_372_800_000_000);

#[test]
fn ordinary_spellings_are_parsed() {
    for (expected, spellings) in [
        ("27 12:00", "now|Now|noon|12:00|12pm|1798372800|@1798372800|1798372800000|1798372800000000"),
        (
            "27 10:00",
            "2h|2h ago| 2 Hours Ago |2\u{a0}h ago|120\u{a0}min ago|1h 60m|-2h|now-2h|7200\u{a0}s ago",
        ),
        ("27 11:00", "an hour ago|12:00 +01:00|12:00 UTC+1|05:30-0530|00:00 +13"),
        ("27 12:05", "in 5m|in 5\u{a0}min"),
        ("24 12:00", "3d ago|3\u{a0}days ago"),
        ("27 03:00", "03:00|3:00|3am|3 AM|3:00 am|03:00:00 UTC|03:00Z|today at 3am|2026-12-27T03:00"),
        ("27 03:00", "2026-12-27 03:00:00 UTC|2026-12-27T03:00:00.000Z|2026-12-27t04:00:00.5+01:00"),
        ("27 03:00", "2026-12-27 04:00:00 +01:00|2026-12-27 03:00:00+00|Sun, 27 Dec 2026 03:00:00 GMT"),
        ("27 03:00", "9\u{a0}h ago 2026-12-27 03:00:00 UTC|2026-12-27 03:00:00 UTC (9h ago)"),
        ("26 23:00", "23:00|11pm|yesterday 23:00|2026-12-27 +01:00"),
        ("27 00:00", "2026-12-27|2026/12/27|27.12.2026|27 Dec 2026|December 27, 2026|today|midnight"),
    ] {
        for text in spellings.split('|') {
            let parsed = Zone::Utc.parse(text, NOW).map(|at| Zone::Utc.format(at));
            assert_eq!(parsed, Ok(format!("2026-12-{expected}:00 UTC")), "{text}");
        }
    }
}

#[test]
fn ambiguous_and_impossible_times_are_refused() {
    let texts =
        "|2|2026|01-03-26|01/02/2026|2026-02-30|25:00|13pm|03:00 CST|03:00 (CST)|03:00+|1969-12-31|soon|ä+ä";
    for text in texts.split('|') {
        assert_eq!(Zone::Utc.parse(text, NOW), Err(InvalidTime), "{text}");
    }
}

#[test]
fn end_of_a_range_includes_the_whole_day() {
    let end = |text| rfc3339(Zone::Utc.parse_end(text, NOW).unwrap());
    assert_eq!(end("2026-12-26"), "2026-12-26T23:59:59.999999Z");
    assert_eq!(end("03:00"), "2026-12-27T03:00:00.000000Z");
    assert_eq!(end("12:00:00"), "2026-12-27T12:00:00.999999Z");
}

#[test]
fn printed_time_selects_its_event_in_either_zone() {
    for at in (0..500).map(|step| NOW.after(Duration::from_micros(step * 86_399_123_457))) {
        for (printer, parser) in [(Zone::Utc, Zone::Local), (Zone::Local, Zone::Utc)] {
            let text = printer.format(at);
            let since = parser.parse(&text, NOW).unwrap();
            let until = parser.parse_end(&text, NOW).unwrap();
            assert!((since..=until).contains(&at) && until.since(since).as_secs() == 0, "{text}");
            assert_eq!(parser.parse_end(&rfc3339(at), NOW), Ok(at));
        }
    }
    assert_eq!(Zone::Utc.format(Timestamp::MAX), "9999-12-31 23:59:59 UTC");
}
