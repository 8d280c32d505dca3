//! Tests that every page of the admin UI escapes untrusted text from IDs, scopes, headers, payloads and forms.

use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::operator::{Operator, Reading};
use einmal::{DedupKey, DedupStoreExt, Delivery, MessageId, Policy, Position, Scope, SledConfig, SledStore};

use super::browser::Browser;
use super::server::{Server, TOKEN};
use crate::harness::{Deployment, StoreKind};

/// If it were not escaped, this text would close an attribute, create an element, run a script and reverse the text
/// direction.
const MARKUP: &str = "\"'><i id=mine>&amp;</i><script>ran=1</script>\u{202e}";
/// [`MARKUP`] as a page must display it, with the direction override escaped.
const DISPLAYED_MARKUP: &str = r#""'><i id=mine>&amp;</i><script>ran=1</script>\u{202e}"#;

async fn fill_store(deployment: &Deployment) {
    let message = format!("{MARKUP}\x1b[31m\r\n");
    let bytes = [message.as_bytes(), b"\xff\0", &[b'x'; 1 << 20]].concat();
    let headers = [
        ("einmal-scope", MARKUP.as_bytes()),
        ("einmal-id", MARKUP.as_bytes()),
        ("einmal-letter-id", MARKUP.as_bytes()),
        ("einmal-reason", b"rejected"),
        ("einmal-detail", message.as_bytes()),
        ("einmal-queue", message.as_bytes()),
        ("message-id", MARKUP.as_bytes()),
        (&message, &bytes[..5000]),
    ];
    let headers = headers.map(|(name, value)| (name.into(), Some(value.to_vec().into())));
    let dead_letter =
        Delivery::new(Position::in_queue("dead"), Some(bytes.into())).with_headers(headers.into());

    let store = SledStore::open(SledConfig::new(&deployment.address).unwrap()).await.unwrap();
    let key = DedupKey::new(Scope::new(MARKUP).unwrap(), MessageId::new(MARKUP).unwrap());
    let (token, rules) = (Token::random(), Policy::default().rules());
    let request = ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None };
    let Ok(ClaimAnswer::Acquired(claim)) = store.claim(request).await else {
        panic!("the key is already claimed")
    };
    let _ = store.complete(&claim, None).await.unwrap();
    Operator::new(store.clone()).collect(&[dead_letter], None, Reading::Moves).await.unwrap();
    store.close().await.unwrap();
}

/// Waits for `selector`, and asserts that the page shows [`MARKUP`] as text. The content security policy would block
/// the script anyway, so the injected element is the real evidence of missing escaping.
async fn assert_escaped(browser: &Browser, selector: &str) {
    browser.wait_for_element(selector).await;
    assert_eq!(
        browser.evaluate("!!document.querySelector('#mine, body script') || 'ran' in window").await,
        false
    );
    let text = browser.evaluate("document.body.textContent").await;
    let text = text.as_str().unwrap();
    assert!(text.contains(DISPLAYED_MARKUP) && text.len() < 100_000, "{selector}: {text}");
    assert!(!text.contains(['\u{202e}', '\x1b', '\r', '\0', '\u{fffd}']), "{selector}: {text:?}");
}

#[tokio::test]
async fn untrusted_text_is_escaped_on_every_page() {
    let Some(browser) = Browser::start("admin_ui::escaping").await else { return };
    let mut deployment = Deployment::new(StoreKind::Sled).unwrap();
    fill_store(&deployment).await;
    deployment.start_worker();
    let server = Server::start(&deployment, &["--show-payloads"], Some(TOKEN));
    browser.log_in(&server.url, TOKEN).await;
    // The text must still be escaped after the page's script has refreshed it.
    assert_escaped(&browser, "#workers .badge").await;

    // Following each link checks that its URL preserves the text.
    for (link, next_selector) in [
        ("nav [href=letters]", "#groups"),
        ("#groups h3 a", "#letters"),
        ("#letters tbody a", "#look"),
        ("#look", "pre"),
    ] {
        browser.click(link).await;
        assert_escaped(&browser, next_selector).await;
    }
    let payload = browser.evaluate("document.querySelector('pre').textContent").await;
    assert!(
        payload
            .as_str()
            .unwrap()
            .starts_with(&format!("{DISPLAYED_MARKUP}\\u{{1b}}[31m\\r\n\\xff\\u{{0}}xxx"))
    );
    browser.check_layout("dead-letter").await;

    browser.click("#redrive").await;
    assert_escaped(&browser, "#confirm").await;
    browser.fill("[name=why]", MARKUP).await;
    for (link, next_selector) in [
        ("#confirm", ".redrive"),
        (".redrive .button", "#confirm"),
        ("nav [href=audit]", "[data-label=Why]"),
        ("[data-label=What] a", "#key"),
        ("#advanced summary", "#forget"),
        ("#forget", "#confirm"),
    ] {
        browser.click(link).await;
        assert_escaped(&browser, next_selector).await;
    }
    let pause = url::Url::parse_with_params(&format!("{}pause", server.url), [("scope", MARKUP)]).unwrap();
    browser.open(pause.as_str()).await;
    assert_escaped(&browser, "#confirm").await;
    browser.fill("[name=why]", MARKUP).await;
    for (link, next_selector) in [
        ("#confirm", "[data-alert=paused]"),
        ("[data-alert=paused] a", "#confirm"),
        ("nav [href=queues]", "#queues"),
        ("#queues a", "#entries"),
    ] {
        browser.click(link).await;
        assert_escaped(&browser, next_selector).await;
    }
    let query = [("state", "completed"), ("scope", MARKUP)];
    browser.open(url::Url::parse_with_params(&format!("{}keys", server.url), query).unwrap().as_str()).await;
    assert_escaped(&browser, "tbody").await;
    browser.check_layout("keys").await;
}
