//! The `Form` extractor.

use std::collections::BTreeMap;

use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Form, axum, handler};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::common::{dead_letter, delivery};

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct Sms {
    body: String,
    parts: Option<u8>,
    status: Option<Status>,
}

#[derive(Debug, Deserialize, PartialEq)]
enum Status {
    Sent,
}

async fn rejection<T: DeserializeOwned + Send + 'static>(payload: &str) -> String {
    let test = Harness::new(handler(|_: Form<T>| async {}));
    assert_eq!(test.process(&delivery("a", payload, &[])).await, Outcome::DeadLettered, "{payload}");
    dead_letter(&test).0
}

#[tokio::test]
async fn form_is_decoded_in_single_and_batch_handlers() {
    async fn check(Form(ours): Form<Sms>, axum::Form(theirs): axum::Form<Sms>) {
        assert_eq!(ours, Sms { body: "à + b".to_owned(), parts: Some(2), status: None });
        assert_eq!(ours, theirs);
    }
    for payload in ["body=%C3%A0+%2B%20b&parts=2", "\u{feff}parts=2&body=à+%2b+b&\r\n"] {
        let message = delivery("a", payload, &[]);
        assert_eq!(Harness::new(handler(check)).process(&message).await, Outcome::Handled, "{payload}");
        let batch = Harness::new(handler(|_: Vec<Form<Sms>>| async {}));
        assert_eq!(batch.process(&message).await, Outcome::Handled, "{payload}");
    }
}

#[tokio::test]
async fn unreadable_form_is_dead_lettered_with_the_cause_but_no_content() {
    for (payload, end) in [
        ("parts=1", "missing field `body`"),
        ("", "missing field `body`"),
        ("body=secret&body=secret", "duplicate field `body`"),
        ("body=secret&parts=secret", "expected an integer, but found other text, in `parts`"),
        ("status=&body=secret&parts=secret", "found other text, in `parts`"),
        ("body=secret&parts=256", "out of range, in `parts`"),
        ("body=a&status=secret", "found an unknown variant, in `status`"),
        ("body=a&secret=1", "found an unknown field"),
        ("body=secret%E0", "is not UTF-8: name its encoding with `Form::decode`"),
        (r#"{"url":"/?a=1&body=secret"}"#, "use `Json`"),
        ("--secret\r\nContent-Disposition: form-data; name=body", "not a URL-encoded one"),
        ("secret", "such as `a=1&b=2`"),
    ] {
        let reason = rejection::<Sms>(payload).await;
        assert!(reason.ends_with(end) && !reason.contains("secret"), "{payload}: {reason}");
    }
    // The keys of a map are content.
    assert!(!rejection::<BTreeMap<String, u8>>("secret=a").await.contains("secret"));
}

#[derive(Debug, Deserialize, PartialEq)]
struct Notice {
    name: Option<String>,
    cents: u32,
    quantity: Option<u32>,
    fee: Option<f64>,
    gift: Option<bool>,
}

#[tokio::test]
async fn empty_value_is_none_only_for_an_option_that_cannot_be_empty() {
    async fn check(Form(notice): Form<Notice>) {
        assert_eq!(
            notice,
            Notice { name: Some(String::new()), cents: 7, quantity: None, fee: None, gift: None }
        );
    }
    let message = delivery("a", "name=&quantity=&cents=7&fee=&gift&other=", &[]);
    assert_eq!(Harness::new(handler(check)).process(&message).await, Outcome::Handled);
    let reason = rejection::<Notice>("quantity=&cents=").await;
    assert!(reason.ends_with("found an empty value, in `cents`"), "{reason}");
}

#[test]
fn form_is_decoded_from_the_named_encoding() {
    for (payload, encoding, name) in [
        (&b"name=J%F6rg+%80%26%2B&cents=7&quantity="[..], "windows-1252", "Jörg €&+"),
        (&b"cents=7&name=J\xf6rg"[..], "latin1", "Jörg"),
        (&b"cents=7&name=%83A"[..], "Shift_JIS", "ア"),
    ] {
        let Form(notice) = Form::<Notice>::decode(payload, encoding).unwrap();
        assert_eq!((notice.name.as_deref(), notice.cents, notice.quantity), (Some(name), 7, None));
    }
    for (encoding, cause) in [("utf-8", "not in the encoding"), ("utf-16", "ASCII"), ("secret", "ASCII")] {
        let failure = Form::<Notice>::decode(b"cents=7&name=secret%F6", encoding).unwrap_err();
        let reason = format!("{failure:?}");
        assert!(reason.contains(cause) && !reason.contains("secret"), "{reason}");
    }
}
