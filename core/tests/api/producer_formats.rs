//! Tests ID extraction, fingerprints and tombstone handling for the formats that real producers send. One test also
//! checks that an explicit retention is not overridden.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use einmal::{
    Context, DeadLetter, DeadLetterError, DeadLetters, Delivery, Disposition, Failure, FingerprintPolicy,
    IdSource, Idempotent, Identify, MemoryStore, MissingIdPolicy, Mode, Position, Scope, Settings, Settled,
    Tombstones,
};
use tokio_util::sync::CancellationToken;

type Headers<'a> = &'a [(&'a str, &'a [u8])];

const GUID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";
const EVENT: &str = r#"{"specversion":"1.0","type":"t","source":"shop","id":"7","data":{}}"#;
const ENVELOPE: (&str, &[u8]) = ("content-type", b"application/vnd.masstransit+json");

fn message(payload: impl AsRef<[u8]>, headers: Headers<'_>) -> Delivery {
    let headers = headers.iter().map(|(name, value)| ((*name).into(), Some(Bytes::copy_from_slice(value))));
    let payload = Some(Bytes::copy_from_slice(payload.as_ref()));
    Delivery::new(Position::in_log("t", 2, 9), payload).with_headers(headers.collect())
}

/// Returns the ID of `delivery`, or the error message if it has none.
fn id(identify: &Identify, delivery: &Delivery) -> String {
    identify.identify(delivery).map_or_else(|no_id| no_id.to_string(), |id| id.as_str().to_owned())
}

#[derive(Debug)]
struct DiscardDeadLetters;

#[async_trait::async_trait]
impl DeadLetters for DiscardDeadLetters {
    async fn publish(&self, _: DeadLetter) -> Result<(), DeadLetterError> {
        Ok(())
    }
}

fn settings() -> Settings {
    Settings::new(Scope::new("s").unwrap()).dead_letters(DiscardDeadLetters)
}

async fn succeeds(_: Context) -> Result<(), Failure> {
    Ok(())
}

/// Processes `delivery`, and returns a word for the result or the explanation of its dead letter.
async fn process<H: einmal::Run>(
    idempotent: &Idempotent<Arc<MemoryStore>, H>,
    delivery: &Delivery,
) -> String {
    match idempotent.process(delivery, &CancellationToken::new()).await {
        Disposition::Settle(Settled::Ran { .. }) => "ran",
        Disposition::Settle(Settled::Passed { .. }) => "passed",
        Disposition::Settle(Settled::Duplicate(_)) => "duplicate",
        Disposition::Settle(Settled::DeadLettered { reason, .. }) => {
            return reason.detail().unwrap_or(reason.code()).to_owned();
        }
        other => panic!("{other:?}"),
    }
    .to_owned()
}

fn gzip(text: &str, time: u32) -> Vec<u8> {
    let mut packed = flate2::GzBuilder::new().mtime(time).write(Vec::new(), flate2::Compression::fast());
    packed.write_all(text.as_bytes()).unwrap();
    packed.finish().unwrap()
}

#[test]
fn guid_formats_are_one_id_only_when_normalized() {
    let (upper, plain) = (GUID.to_uppercase(), GUID.replace('-', ""));
    let wrapped =
        [("{", "}"), ("(", ")"), ("\"", "\""), ("\"{", "}\""), ("urn:uuid:", ""), (" ", " "), ("", "")];
    let (by_header, in_json) = (Identify::default(), Identify::new([IdSource::json_pointer("/id")]));
    for written in wrapped.map(|(before, after)| format!("{before}{upper}{after}")).into_iter().chain([plain])
    {
        let (normalized, bytes) = (by_header.clone().normalized(), written.as_bytes());
        for name in ["message-id", "MessageId", "id", "NServiceBus.MessageId"] {
            assert_eq!(
                id(&normalized, &message("", &[(name, bytes), (name, GUID.as_bytes())])),
                GUID,
                "{written}"
            );
        }
        let from_spring = message("", &[("ce_id", bytes), ("ce_source", b"\"shop\"")]);
        assert_eq!(id(&normalized, &from_spring), format!("ce:4:shop:{GUID}"));
        let json = message(serde_json::json!({ "id": written }).to_string(), &[("message-id", bytes)]);
        assert_eq!(id(&in_json.clone().normalized(), &json), GUID);
        assert_eq!([id(&in_json, &json), id(&by_header, &json)], [&*written; 2]);
    }
    assert_eq!(id(&by_header.normalized(), &message("", &[("message-id", b"Order-A")])), "Order-A");
}

#[test]
fn second_pass_runs_only_if_the_first_finds_no_id() {
    let with_bom = format!("\u{feff}{EVENT}");
    let table: [(&str, Headers<'_>, &str); 16] = [
        (EVENT, &[], "ce:4:shop:7"),
        (EVENT, &[("content-type", b"text/plain")], "ce:4:shop:7"),
        (&with_bom, &[("content-type", b"application/cloudevents+json")], "ce:4:shop:7"),
        ("\u{feff}{\"messageId\":\"m\"}", &[ENVELOPE], "m"),
        ("", &[("NServiceBus.MessageId", b"n")], "n"),
        ("", &[("Nats-Msg-Id", b"n")], "n"),
        ("", &[("message-id", b"\xa1\x03abc")], "abc"),
        ("", &[("message-id", b"\xb1\0\0\0\x03abc")], "abc"),
        ("", &[("id", b"\x81\0\0\0\0\0\0\x01\0")], "256"),
        ("", &[("id", b"\x98\x0f\x8f\xad\x5b\xd9\xcb\x46\x9f\xa1\x65\x70\x86\x77\x28\x95\x0e")], GUID),
        ("", &[("cloudEvents:id", b"\xa1\x017"), ("cloudEvents:source", b"\xa1\x04shop")], "ce:4:shop:7"),
        (EVENT, &[("message-id", b"old")], "old"),
        (EVENT, &[("message-id", b"\xa1\x03old")], "old"),
        (EVENT, &[("id", b"old")], "old"),
        ("", &[("NServiceBus.MessageId", b"n"), ("id", b"old")], "old"),
        ("", &[("message-id", b"q1234")], "q1234"),
    ];
    for (payload, headers, expected) in table {
        assert_eq!(id(&Identify::default(), &message(payload, headers)), expected, "{payload} {headers:?}");
    }
    assert!(Identify::default().identify(&message("", &[("message-id", b"\xa1\x02abc")])).is_err());
    let or_position = Identify::default().or(MissingIdPolicy::Position);
    assert_eq!(id(&or_position, &message(EVENT, &[("NServiceBus.MessageId", b"n")])), "t[2]@9");
    let chain = Identify::new([IdSource::json_pointer("/id"), IdSource::header("nr")]);
    assert_eq!(id(&chain, &message(&with_bom, &[])), "7");
    assert_eq!(id(&chain, &message(&with_bom, &[("nr", b"old")])), "old");
}

#[tokio::test]
async fn error_for_non_json_payload_names_the_format_and_hides_the_content() {
    #[derive(serde::Deserialize)]
    struct Order {
        #[serde(rename = "id")]
        _id: String,
    }
    let text = r#"{"id":"hush"}"#;
    let table: [(Vec<u8>, &str); 17] = [
        (gzip(text, 0), "gzip"),
        (text.encode_utf16().flat_map(u16::to_le_bytes).collect(), "UTF-16"),
        (format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(), "UTF-16"),
        ([b"\0\0\0\0\x07", text.as_bytes()].concat(), "schema registry prefix"),
        ([b"\0\x53\x77\xa1\x20", text.as_bytes()].concat(), "AMQP 1.0 section"),
        ([b"\0\0\0\x0d", text.as_bytes()].concat(), "or a length"),
        (format!("{text}\0").into(), "ends with a NUL byte"),
        ("{\"id\":\"hush\",\n \"x\": NaN}".into(), "NaN, which is not valid JSON, at line 2 column 7"),
        (r#"{"id":"hush","x":-Infinity}"#.into(), "Infinity"),
        ("{'id': 'hush'}".into(), "single quotes"),
        (r#"{"id":"hush",}"#.into(), "trailing comma, at line 1 column 14"),
        (r#"{"id":"hush"#.into(), "is truncated"),
        (b"{\"id\":\"hush\xe4\"}".into(), "not UTF-8"),
        (format!("{text:?}").into(), "encodes it twice"),
        ("eyJpZCI6Imh1c2gifQ==".into(), "base64"),
        ("<id>hush</id>".into(), "XML"),
        (Vec::new(), "is empty"),
    ];
    let in_json = Identify::new([IdSource::json_pointer("/id")]);
    let read = async |payload: &[u8]| {
        let handler = |context: Context| async move { context.json::<Order>().map(drop) };
        let idempotent = Idempotent::new(Arc::default(), handler, settings()).unwrap();
        process(&idempotent, &message(payload, &[("message-id", b"1")])).await
    };
    for (payload, expected) in table {
        for error in [id(&in_json, &message(&payload, &[])), read(&payload).await] {
            assert!(
                error.contains(expected) && !error.contains("hush") && !error.contains("no message id"),
                "{error}"
            );
        }
    }
    for headers in [&[][..], &[ENVELOPE], &[("content-type", &b"application/cloudevents+json"[..])]] {
        assert!(id(&Identify::default(), &message(gzip(EVENT, 0), headers)).contains("gzip"));
    }
    assert!(id(&in_json, &message("{}", &[])).starts_with("no message id was found"));
    assert!(read(b"{}").await.contains("missing field `id`"));
    assert!(!read(br#"{"id":4711}"#).await.contains("4711"));
    assert_eq!(read(format!("\u{feff}{text}").as_bytes()).await, "ran");
}

#[tokio::test]
async fn tombstones_follow_the_tombstone_policy() {
    let bare = Delivery::new(Position::in_log("t", 2, 9), None);
    let named = bare.clone().with_headers(vec![("message-id".into(), Some("1".into()))]);
    for (policy, expected) in [
        (Tombstones::RunWithId, ["ran", "`Tombstones`", "`Tombstones`"]),
        (Tombstones::Run, ["ran", "ran", "duplicate"]),
        (Tombstones::PassOver, ["passed"; 3]),
        (Tombstones::DeadLetter, ["tombstone"; 3]),
    ] {
        let idempotent = Idempotent::new(Arc::default(), succeeds, settings().tombstones(policy)).unwrap();
        for (delivery, expected) in [&named, &bare, &bare].into_iter().zip(expected) {
            let result = process(&idempotent, delivery).await;
            assert!(
                result == expected || expected.starts_with('`') && result.contains(expected),
                "{policy:?}: {result}"
            );
        }
        assert!(
            process(&idempotent, &message("", &[])).await.starts_with("no message id"),
            "an empty payload is not a tombstone"
        );
    }
    for mode in [Mode::Off, Mode::Observe] {
        let never = |_: Context| async { Err::<(), _>(Failure::reject("it ran")) };
        let settings = settings().tombstones(Tombstones::PassOver).mode(mode);
        assert_eq!(
            process(&Idempotent::new(Arc::default(), never, settings).unwrap(), &named).await,
            "passed"
        );
    }
}

#[tokio::test]
async fn republished_mass_transit_envelope_is_a_duplicate() {
    let envelope = |id: &str, time: u32, cents: u32| {
        let metadata = format!(r#""messageId":"{id}","sentTime":"{time}","host":{{"processId":{time}}}"#);
        message(
            format!(r#"{{{metadata},"messageType":["urn:Paid"],"message":{{"cents":{cents}}}}}"#),
            &[ENVELOPE],
        )
    };
    let store = Arc::<MemoryStore>::default();
    let earlier_version =
        Idempotent::new(store.clone(), succeeds, settings().fingerprint(FingerprintPolicy::RawPayload));
    assert_eq!(process(&earlier_version.unwrap(), &envelope("old", 1, 5)).await, "ran");
    let idempotent = Idempotent::new(store, succeeds, settings()).unwrap();
    for (id, time, cents, expected) in [
        ("new", 1, 5, "ran"),
        ("new", 2, 5, "duplicate"),
        ("new", 1, 6, "conflict"),
        ("old", 1, 5, "duplicate"),
        ("old", 1, 6, "conflict"),
    ] {
        assert_eq!(process(&idempotent, &envelope(id, time, cents)).await, expected, "{id} {time} {cents}");
    }
}

#[tokio::test]
async fn recompressed_payload_is_a_duplicate_with_a_custom_fingerprint() {
    let unpacked = FingerprintPolicy::custom(0, |delivery| {
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(&delivery.payload()?[..]).read_to_end(&mut content).unwrap();
        Some(content)
    });
    let idempotent = Idempotent::new(Arc::default(), succeeds, settings().fingerprint(unpacked)).unwrap();
    for (payload, expected) in [
        (gzip("a", 1), "ran"),
        (gzip("a", 2), "duplicate"),
        (gzip("b", 1), "conflict"),
        ("the function panics".into(), "conflict"),
    ] {
        assert_eq!(process(&idempotent, &message(payload, &[("message-id", b"1")])).await, expected);
    }
}

#[test]
fn explicit_default_retention_is_not_overridden() {
    let default = einmal::Policy::default();
    let week = default.rules().retention;
    let chosen = einmal::Policy::builder().retention(week).build().unwrap();
    assert_eq!(chosen.rules(), default.rules());
    assert_eq!(
        [chosen, default].map(|policy| policy.or_retention(2 * week).rules().retention),
        [week, 2 * week]
    );
}

#[tokio::test]
async fn message_with_half_an_emoji_runs_once() {
    let payload = r#"{"id":"7","text":"a\ud83d","\udc00":1}"#;
    let identify = Identify::new([IdSource::json_pointer("/id")]);
    let handler = |context: Context| async move {
        let order: serde_json::Value = context.json()?;
        assert_eq!((context.key().id().as_str(), order["text"].as_str()), ("7", Some("a\u{fffd}")));
        Ok::<_, Failure>(())
    };
    let plain = settings().identify(identify.clone());
    let decoded = settings().identify(identify).format(einmal::format::JsonArray);
    for (settings, payload) in [(plain, payload.to_owned()), (decoded, format!("[{payload}]"))] {
        let idempotent = Idempotent::new(Arc::default(), handler, settings).unwrap();
        for expected in ["ran", "duplicate"] {
            assert_eq!(process(&idempotent, &message(&payload, &[])).await, expected, "{payload}");
        }
    }
}

#[test]
fn half_an_emoji_changes_no_id_that_was_found_before() {
    let payload = r#"{"id":"7","text":"\ud83d"}"#;
    let chain = Identify::new([IdSource::json_pointer("/id"), IdSource::header("nr")]);
    let with_header = message(payload, &[("nr", b"old")]);
    assert_eq!(id(&chain, &with_header), "old");
    let without_header = message(payload, &[]);
    assert_eq!(id(&chain, &without_header), "7");
    for policy in [MissingIdPolicy::Content, MissingIdPolicy::Position] {
        assert_ne!(chain.clone().or(policy).identify(&without_header).unwrap().as_str(), "7");
    }
    // Strict mode has never used the header of such a message.
    assert_eq!(id(&chain.strict_json(), &with_header), "7");

    let undeclared = message(EVENT.replace("{}", r#""\ud83d""#), &[]);
    assert_eq!(id(&Identify::default(), &undeclared), id(&Identify::default(), &message(EVENT, &[])));
}

#[test]
fn id_with_half_an_emoji_is_refused_because_it_could_equal_another() {
    for source in [IdSource::json_pointer("/id"), IdSource::json_fields(["/id"])] {
        let error = id(&Identify::new([source]), &message(r#"{"id":"a\ud83d"}"#, &[]));
        assert!(error.contains("half an emoji"), "{error}");
    }
}

#[test]
fn id_is_read_from_the_fields_of_a_form() {
    let fields = Identify::new([IdSource::json_fields(["/txn", "/status"])]);
    for (payload, expected) in [
        ("name=J%F6rg&status=paid+up&txn=a%2F7", "a%2F7/paid up"),
        ("txn=7&status=paid&txn=8", "more than once"),
        ("txn=7%F6&status=paid", "not UTF-8"),
        ("txn=7&status=", "needs all of its fields"),
        ("other=7", "no message id was found"),
        (r#"{"url":"/?a=1&txn=7&status=paid&b"}"#, "no message id was found"),
    ] {
        let found = id(&fields, &message(payload, &[]));
        assert!(found.contains(expected), "{payload}: {found}");
    }
    let wrapped = message("payload=x", &[]).with_json(r#"{"txn":7,"status":"paid"}"#.into());
    assert_eq!(id(&fields, &wrapped), "7/paid");
}

#[test]
fn form_changes_no_id_that_was_found_before() {
    let chain = Identify::new([IdSource::json_pointer("/id"), IdSource::header("nr")]);
    assert_eq!(id(&chain, &message("id=7", &[("nr", b"old")])), "old");
    let without_header = message("id=7", &[]);
    assert_eq!(id(&chain, &without_header), "7");
    for policy in [MissingIdPolicy::Content, MissingIdPolicy::Position, MissingIdPolicy::AtLeastOnce] {
        assert_ne!(id(&chain.clone().or(policy), &without_header), "7");
    }
}

#[tokio::test]
async fn error_in_a_tagged_enum_names_no_position() {
    #[derive(serde::Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid {
            #[serde(rename = "cents")]
            _cents: u64,
        },
    }
    let handler = |context: Context| async move { context.json::<Event>().map(drop) };
    let idempotent = Idempotent::new(Arc::default(), handler, settings()).unwrap();
    let event = message(r#"{"type":"Paid","cents":"7"}"#, &[("message-id", b"1")]);
    let error = process(&idempotent, &event).await;
    assert!(error.contains("but found a string") && !error.contains("at line"), "{error}");
}
