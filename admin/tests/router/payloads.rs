//! Tests of the payload views and the download.

use axum::Router;
use einmal::outbox::{Message, Producer};
use einmal_admin::Role;

use crate::fixture::{Fixture, Reply, as_reader, confirm, get, open, post, send, with_header};

async fn with_payload(payload: &[u8]) -> (Fixture, Router) {
    let fixture = Fixture::new().await;
    let headers = [("einmal-id", "../\"ä\".html"), ("content-type", "text/html")];
    fixture.add_with_payload("p", "attempts", &headers, payload).await;
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    (fixture, router)
}

async fn view(payload: impl AsRef<[u8]>, form: &str) -> Reply {
    send(&with_payload(payload.as_ref()).await.1, post("/look?letter=p"), form).await
}

#[tokio::test]
async fn json_is_indented_without_changing_numbers_keys_or_strings() {
    let json = r#" {"z":123456789012345678901234567890,"z" : [1.10,1e999,{ },[]],"a":"<b>, {\":\\"}"#;
    let indented = r#"{
  "z": 123456789012345678901234567890,
  "z": [
    1.10,
    1e999,
    {},
    []
  ],
  "a": "<b>, {\":\\"
}"#;
    view(json, "").await.assert_shows(&[indented]);
    view(json, "view=text").await.assert_shows(&[json]);
    view("[1 2]", "view=json").await.assert_shows(&["[1 2]"]);
    view("[\"\u{202e}\"]", "").await.assert_shows(&[r#"  "\u{202e}""#]);
}

#[tokio::test]
async fn binary_payload_opens_as_a_hex_dump() {
    let page = view(b"\0\xff\x1b<b>0123456789Z", "").await;
    page.assert_shows(&[
        "0000  00 ff 1b 3c 62 3e 30 31 32 33 34 35 36 37 38 39  ...<b>0123456789\n0010  5a ",
    ]);
    view("{}", "view=hex").await.assert_shows(&["0000  7b 7d"]);
}

#[tokio::test]
async fn large_and_deeply_nested_payload_makes_a_small_page() {
    for form in ["view=json", "view=hex"] {
        let page = view("[".repeat(100_000) + &"]".repeat(100_000), form).await;
        assert!(page.text.len() < 100_000 && page.text.contains("Only the beginning is shown"), "{form}");
    }
}

#[tokio::test]
async fn download_is_an_exact_attachment_that_needs_permission_and_an_audit_entry() {
    let (payload, path) = (b"<html>\xff\r\n", "/download?letter=p");
    let (fixture, router) = with_payload(payload).await;
    let cross_site = with_header(post(path), "sec-fetch-site", "cross-site");
    for (request, status) in [(get(path), 405), (as_reader(post(path)), 403), (cross_site, 403)] {
        assert_eq!(send(&router, request, "").await.status, status);
    }
    let file = send(&router, post(path), "").await;
    assert_eq!(file.bytes, payload);
    assert_eq!(
        ["content-type", "content-disposition", "x-content-type-options"].map(|name| file.header(name)),
        ["application/octet-stream", r#"attachment; filename="payload--------html.bin""#, "nosniff"]
    );
    assert_eq!(fixture.operator.audit(1).await.unwrap().pop().unwrap().action, "download");
    fixture.faults.settles_down(true);
    assert_eq!(send(&router, post(path), "").await.status, 503);
}

#[tokio::test]
async fn payload_filter_limits_an_action_and_needs_payload_access() {
    let fixture = Fixture::new().await;
    fixture.add_with_payload("ada", "attempts", &[], br#"{"to":"Ada\u0040example.com"}"#).await;
    for path in ["/letters?payload=ada", "/letter?record_key=ada", "/move?action=archive&payload=ada"] {
        assert_eq!(send(&fixture.router(), get(path), "").await.status, 403, "{path}");
    }
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    open(&router, "/letters?record_key=ada")
        .await
        .assert_shows(&["No dead letters match", "Clear the filter"]);
    let page = open(&router, "/letters?payload=ada@example.com").await;
    confirm(&router, &page.link_after(r#"id="archive""#), "").await;
    assert_eq!(fixture.dead_letter_ids(true).await, ["old", "ada"]);
    assert!(!open(&router, "/audit").await.text.contains("example.com"));
}

#[tokio::test]
async fn address_of_an_outbox_message_is_shown_and_searched_like_a_header_value() {
    let fixture = Fixture::new().await;
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    let producer = Producer::new(fixture.store.clone(), ["out"]).unwrap();
    // The second message has a header of its own that names the first customer.
    let forwarded = Message::to("out").address("merchant-bob").header("einmal-address", "<b>merchant-ann");
    producer.send("1", Message::to("out").address("<b>merchant-ann")).await.unwrap();
    producer.send("2", forwarded).await.unwrap();
    let entries = fixture.operator.entries("out", None, None, 9).await.unwrap().entries;
    let mut ann = None;
    for entry in &entries {
        let waiting = format!("queue=out&entry={}", entry.handle);
        let page = send(&router, post(&format!("/look?{waiting}")), "").await;
        if !page.text.contains("merchant-bob") {
            page.assert_shows(&["einmal-address<b>merchant-ann"]);
            ann = Some(&entry.id);
        }
        confirm(&router, &format!("/cancel?{waiting}"), "").await;
    }
    let ann = ann.unwrap();
    assert!(!open(&router, &format!("/letter?letter={ann}")).await.text.contains("merchant"));
    let page = send(&router, post(&format!("/look?letter={ann}")), "").await;
    page.assert_shows(&["einmal-address<b>merchant-ann"]);

    let archive = "/move?action=archive&header=einmal-address&value=%3Cb%3Emerchant-ann";
    assert_eq!(send(&fixture.router(), get(archive), "").await.status, 403);
    confirm(&router, archive, "").await;
    let mut archived = fixture.dead_letter_ids(true).await;
    archived.retain(|id| id != "old");
    assert_eq!(archived, [ann.as_str()]);
}
