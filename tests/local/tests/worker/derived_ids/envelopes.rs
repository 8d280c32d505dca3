//! Tests of IDs by content for events whose envelope has the fields that tell them apart.

use einmal::format::{CloudEvents, Decoded, Event, Format, KafkaConnect, S3Events, Undecoded, async_trait};
use einmal::{Disposition, FingerprintPolicy, MemoryStore, Settings};
use einmal_http::webhook::{Provider, WebhookReceiver};
use http_body_util::Full;
use tower::ServiceExt;

use super::*;

const WARNING: &str = "leaves out their envelope";

/// Each line is an event, except for comments.
struct Lines;

#[async_trait]
impl Format for Lines {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let lines = str::from_utf8(delivery.payload().unwrap()).unwrap().lines();
        let events = lines.filter(|line| !line.starts_with('#')).map(|line| Event::new(line.to_owned()));
        Ok(Decoded::Many(events.collect()))
    }
}

/// Like [`Lines`], but its events are not verbatim in the message.
struct UpperCaseLines;

#[async_trait]
impl Format for UpperCaseLines {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        Lines.decode(&message(str::from_utf8(delivery.payload().unwrap()).unwrap().to_uppercase())).await
    }
}

/// Returns the IDs that ran, and the warnings. No message may be dead-lettered.
async fn process(
    configure: impl FnOnce(Settings) -> Settings,
    messages: impl IntoIterator<Item = Delivery>,
) -> (Vec<String>, Vec<String>) {
    let (ids, warnings, conflicts) = process_with_conflicts(configure, messages).await;
    assert_eq!(conflicts, 0);
    (ids, warnings)
}

/// Also returns the number of conflicts.
async fn process_with_conflicts(
    configure: impl FnOnce(Settings) -> Settings,
    messages: impl IntoIterator<Item = Delivery>,
) -> (Vec<String>, Vec<String>, usize) {
    let (capture, rig) = (TraceCapture::start(), Rig::default());
    let calls = rig.calls.clone();
    let handler = move |context: Context| {
        calls.append(context.key().id().as_str());
        ready(Ok::<(), Failure>(()))
    };
    let settings = configure(settings(&rig.clock, &rig.dead_letters).identify(by_content()));
    let idempotent = Idempotent::new(rig.store(), handler, settings).unwrap();
    for message in messages {
        let disposition = idempotent.process(&message, &CancellationToken::new()).await;
        assert!(matches!(disposition, Disposition::Settle(_)), "{disposition:?}");
    }
    let dead_letters = rig.dead_letters.published();
    assert!(dead_letters.iter().all(|dead_letter| dead_letter.reason.code() == "conflict"));
    (rig.calls.lines(), capture.messages(WARNING), dead_letters.len())
}

/// Sends the message for time 1 and time 2. Returns the number of runs, and the warnings.
async fn at_two_times(format: impl Format, payload: &str) -> (usize, Vec<String>) {
    let messages = ["1", "2"].map(|time| message(payload.replace("TIME", time)));
    let (ids, warnings) = process(|settings| settings.format(format), messages).await;
    (ids.len(), warnings)
}

/// Sends the message for time 1, again for time 1, and for time 2. Returns the numbers of runs, warnings and conflicts.
async fn with_a_duplicate(format: impl Format, payload: &str) -> [usize; 3] {
    let messages = ["1", "1", "2"].map(|time| message(payload.replace("TIME", time)));
    let (ids, warnings, conflicts) =
        process_with_conflicts(|settings| settings.format(format), messages).await;
    [ids.len(), warnings.len(), conflicts]
}

#[tokio::test]
async fn equal_event_in_another_envelope_is_a_conflict() {
    let at = JsonArray::at;
    assert_eq!(with_a_duplicate(at("/r"), r#"{"time":TIME,"r":[{"v":20}]}"#).await, [1, 0, 1]);
    assert_eq!(with_a_duplicate(at("/r"), r#"{"r":[{"v":20},{"v":21}],"time":TIME}"#).await, [2, 0, 2]);
    assert_eq!(with_a_duplicate(at("/r"), r#"{"v":20,"time":TIME,"r":[20]}"#).await, [1, 0, 1]);
    assert_eq!(with_a_duplicate(at("/r"), r#"{"ns":170000000000000000TIME,"r":[20]}"#).await, [1, 0, 1]);
    assert_eq!(with_a_duplicate(at("/r"), r#"{"time":TIME,"r":[1234567890123456789]}"#).await, [1, 0, 1]);
    assert_eq!(with_a_duplicate(at("/0"), r#"[[{"v":20}],TIME]"#).await, [1, 0, 1]);
    assert_eq!(with_a_duplicate(Lines, "# TIME\n20\n21").await, [2, 0, 2]);
    assert_eq!(with_a_duplicate(Lines, "20\n21\n# at TIME").await, [2, 0, 2]);
}

#[tokio::test]
async fn resend_may_regroup_its_list_and_differ_in_fields_that_are_left_out() {
    let messages = [r#"{"time":1,"sent":1,"r":[20,21]}"#, r#"{ "r": [ 21, 22, 20 ], "sent": 2, "time": 1 }"#];
    let policy = FingerprintPolicy::CanonicalJson { leave_out: vec!["/sent".into()] };
    let configure = |settings: Settings| settings.format(JsonArray::at("/r")).fingerprint(policy);
    let (ids, warnings) = process(configure, messages.map(message)).await;
    assert_eq!((ids.len(), warnings.len()), (3, 0));
}

#[tokio::test]
async fn envelope_that_the_policy_does_not_compare_is_reported() {
    let messages = [r#"{"time":1,"r":[20]}"#, r#"{"time":2,"r":[20]}"#];
    let configure =
        |settings: Settings| settings.format(JsonArray::at("/r")).fingerprint(FingerprintPolicy::RawPayload);
    let (ids, warnings) = process(configure, messages.map(message)).await;
    assert_eq!((ids.len(), warnings.len()), (1, 1));
}

#[tokio::test]
async fn content_ids_that_leave_out_an_envelope_are_reported_once() {
    let cloud_events = r#"[{"specversion":"1.0","id":"TIME","source":"s","type":"t","data":{"v":20}}]"#;
    let s3 = r#"{"time":TIME,"Records":[{"eventName":"ObjectCreated:Put",
        "s3":{"bucket":{"name":"b"},"object":{"key":"k","sequencer":"1"}}}]}"#;
    let (fields, own_id) = (".id_from_fields(", "remove `.id_from_content()`");
    for ((runs, warnings), expected_runs, advice) in [
        (at_two_times(UpperCaseLines, "# TIME\non\noff").await, 2, fields),
        (at_two_times(CloudEvents, cloud_events).await, 1, own_id),
        (at_two_times(S3Events, s3).await, 1, own_id),
    ] {
        assert_eq!((runs, warnings.len()), (expected_runs, 1), "{warnings:?}");
        assert!(warnings[0].contains(advice), "{warnings:?}");
    }
}

#[tokio::test]
async fn content_ids_that_leave_out_an_envelope_in_headers_are_reported() {
    for (name, other) in [("ce_id", "ce_source"), ("sns-MessageId", "x"), ("eventbridge-id", "x")] {
        let messages =
            ["1", "2"].map(|id| message("{}").with_headers(vec![header(name, id), header(other, "s")]));
        let (ids, warnings) = process(|settings| settings, messages).await;
        assert_eq!((ids.len(), warnings.len()), (1, 1), "{name}");
    }
}

#[tokio::test]
async fn content_ids_that_leave_out_nothing_are_not_reported() {
    let cloud_event = r#"{"specversion":"1.0","id":"TIME","source":"s","type":"t","data":{"v":20}}"#;
    for (result, runs) in [
        (at_two_times(JsonArray, "\u{feff} [ {\"time\":TIME} , {\"v\":TIME} ]\n").await, 4),
        (at_two_times(JsonArray::at(""), "[[TIME,20]]").await, 2),
        (at_two_times(JsonArray, r#"{"time":TIME}"#).await, 2),
        (at_two_times(Lines, "[TIME,20]\n[TIME,21]\n").await, 4),
        (at_two_times(CloudEvents, cloud_event).await, 2),
        (at_two_times(KafkaConnect, r#"{"schema":null,"payload":{"time":TIME}}"#).await, 2),
    ] {
        assert_eq!(result, (runs, Vec::new()));
    }
}

/// The manual shows these settings and IDs.
#[tokio::test]
async fn fields_of_the_envelope_identify_its_events() {
    let one = r#"{"time":1,"r":[{"sensor":"a","v":20}]}"#;
    let two = r#"{"time":2,"r":[{"sensor":"a","v":20},{"sensor":"b","v":20}]}"#;
    for (source, expected) in [
        (IdSource::json_fields(["/time", "/sensor"]), ["1/a", "2/a", "2/b"]),
        (IdSource::json_pointer("/time"), ["1", "2#0", "2#1"]),
    ] {
        let identify = Identify::new([source]).or(MissingIdPolicy::Content);
        let configure = |settings: Settings| settings.format(JsonArray::at("/r")).identify(identify);
        let (ids, warnings) = process(configure, [one, two, one, two].map(message)).await;
        assert_eq!((ids, warnings.len()), (expected.map(str::to_owned).into(), 0));
    }
}

#[tokio::test]
async fn webhook_events_that_are_hashed_without_their_envelope_are_reported() {
    let hashed = |pointer| Provider::custom("acme", move |webhook| webhook.events(pointer, |_| None));
    let by_fields = Provider::custom("acme", |webhook| {
        let time = webhook.id_at("/time");
        webhook.events("/r", |event| Some(format!("{}/{}", time.as_ref()?, event.id_at("/sensor")?)))
    });
    let in_envelope = r#"{"time":TIME,"r":[{"sensor":"a","v":20}]}"#;
    for (provider, body, expected) in [
        (hashed("/r"), in_envelope, (1, 1)),
        (hashed(""), r#"[{"time":TIME}]"#, (2, 0)),
        (by_fields, in_envelope, (2, 0)),
    ] {
        let (capture, runs) = (TraceCapture::start(), Journal::default());
        let calls = runs.clone();
        let handler = move |_: Context| {
            calls.append("ran");
            ready(Ok::<(), Failure>(()))
        };
        let builder = WebhookReceiver::builder(provider.or_body_as_id(), "readings");
        let receiver = builder.build(MemoryStore::default(), handler).unwrap();
        for time in ["1", "2"] {
            let body = Full::new(bytes::Bytes::from(body.replace("TIME", time)));
            let response = receiver.clone().oneshot(http::Request::post("/").body(body).unwrap()).await;
            assert!(response.unwrap().status().is_success());
        }
        assert_eq!((runs.lines().len(), capture.messages(WARNING).len()), expected, "{body}");
    }
}
