//! Tests of `HttpDestination`.

use std::time::Duration;

use einmal::outbox::Message;
use einmal::relay::{DeliveryPolicy, Destination, ErrorClass, Outgoing, Undelivered};
use einmal_http::{HttpDestination, HttpDestinationBuilder};

use super::{Mock, SECOND, deliver, entries, error_class, message_with};

impl Mock {
    fn post(&self) -> HttpDestinationBuilder {
        HttpDestination::post(self.url())
    }

    /// Returns all values of a header in the last request.
    fn last_header(&self, name: &str) -> Vec<String> {
        let received = self.received.borrow();
        let values = received.last().unwrap().headers().get_all(name);
        values.iter().map(|value| value.to_str().unwrap().to_owned()).collect()
    }
}

#[tokio::test]
async fn request_has_the_id_as_its_key_and_the_fixed_headers() {
    let mock = Mock::new().await;
    let builder = mock.post().header("X-Api-Key", " private\n").header("Content-Type", "text/csv");
    assert!(!format!("{builder:?}").replace("__private_", "").contains("private"));
    let destination = builder.build().unwrap();
    assert_eq!(destination.policy(), DeliveryPolicy { at_once: 16, ..DeliveryPolicy::default() });

    let own =
        message_with("200").header("idempotency-key", "own").header("x-api-key", "own").header("unit", "K");
    let entry = entries([own]).await.remove(0);
    destination.deliver(&Outgoing::decode(entry.id, &entry.body).unwrap()).await.unwrap();
    assert_eq!(mock.last_header("idempotency-key"), [entry.id.to_string()]);
    assert_eq!(
        ["x-api-key", "unit", "content-type"].map(|name| mock.last_header(name)),
        [["private"], ["K"], ["text/csv"]]
    );
    assert!(mock.last_header("webhook-id").is_empty());

    deliver(&destination, Message::to("out").json(&200).unwrap()).await.unwrap();
    assert_eq!(mock.last_header("content-type"), ["application/json"]);
}

#[tokio::test]
async fn only_a_fault_of_the_message_dead_letters_it() {
    let mock = Mock::new().await;
    let policy = DeliveryPolicy { time_limit: Duration::from_secs(600), ..DeliveryPolicy::default() };
    let destination = mock.post().policy(policy).build().unwrap();
    for (expected, responses) in [
        (None, &["200", "202", "204"][..]),
        (Some(ErrorClass::Rejected), &["400", "400 7", "413", "422", "422 7"]),
        (
            Some(ErrorClass::Down),
            &["301", "401", "403", "404", "408", "409", "410", "413 0", "429", "500", "503"],
        ),
    ] {
        for response in responses {
            assert_eq!(error_class(&destination, message_with(response)).await, expected, "{response}");
        }
    }
    for status in [413, 429, 503] {
        let expected = Undelivered::down(format!("http://{} responded with {status}", mock.address));
        let result = deliver(&destination, message_with(&format!("{status} 7"))).await;
        assert_eq!(result, Err(expected.retry_after(7 * SECOND)));
    }

    let policy = DeliveryPolicy { time_limit: SECOND / 5, ..policy };
    let impatient = mock.post().policy(policy).build().unwrap();
    assert_eq!(error_class(&impatient, message_with("silence")).await, Some(ErrorClass::Down));
}

#[tokio::test]
async fn token_is_read_for_each_request_and_an_unusable_file_is_an_outage() {
    let (mock, folder) = (Mock::new().await, tempfile::tempdir().unwrap());
    let file = folder.path().join("token");
    let destination = mock.post().bearer_file(&file).build().unwrap();
    for text in [None, Some(" \n"), Some("private\nprivate")] {
        text.into_iter().for_each(|text| std::fs::write(&file, text).unwrap());
        let error = deliver(&destination, message_with("200")).await.unwrap_err();
        assert!(error.blame() == ErrorClass::Down && error.to_string().contains("`bearer_file`"), "{error}");
    }
    assert_eq!(mock.requests(), 0);
    for (text, token) in [("one\n", "one"), ("\u{feff}two\r\n", "two"), ("Bearer three", "three")] {
        std::fs::write(&file, text).unwrap();
        deliver(&destination, message_with("200")).await.unwrap();
        assert_eq!(mock.last_header("authorization"), [format!("Bearer {token}")]);
    }
}

#[test]
fn invalid_setting_is_named_without_its_secret() {
    let post = || HttpDestination::post("http://127.0.0.1:1/private");
    for (builder, expected) in [
        (HttpDestination::post("127.0.0.1/private"), "must begin with"),
        (post().header("Authorization: Bearer private", ""), "invalid name"),
        (post().header("x-key", "private\nprivate"), "line break"),
        (post().header("x-key", "private").header("X-Key", "private"), "set twice"),
        (post().header("Idempotency-Key", "private"), "set by the destination"),
        (post().header("host", "private"), "set by the destination"),
        (post().header("authorization", "private").bearer_file("token"), "several sources"),
        (HttpDestination::post("http://ann:private@127.0.0.1:1").bearer_file("token"), "several sources"),
        (post().proxy("https://ann:private@127.0.0.1:1"), "proxy"),
        (post().policy(DeliveryPolicy { at_once: 0, ..DeliveryPolicy::default() }), "at_once"),
    ] {
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("private"), "{error}");
    }
}
