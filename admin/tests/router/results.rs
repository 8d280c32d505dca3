//! Tests that the page reports the true result of an action, once.

use crate::fixture::{Fixture, confirm, follow, get, open, send};

const NOTICE: &str = r#"id="notice""#;

#[tokio::test]
async fn link_cannot_show_a_notice() {
    let router = Fixture::new().await.router();
    assert!(!open(&router, "/letters?did=delete&n=84").await.text.contains(NOTICE));
}

#[tokio::test(start_paused = true)]
async fn notice_is_shown_once_and_only_on_the_page_that_follows_its_action() {
    let router = Fixture::new().await.router();
    let paused = confirm(&router, "/pause?scope=orders", "").await;
    let (cookie, attributes) = paused.header("set-cookie").split_once(';').unwrap();
    assert!(attributes.contains("Max-Age=60; HttpOnly; SameSite=Strict"), "{attributes}");
    for other_tab in ["/overview?wait=1", "/audit"] {
        let page = send(&router, get(other_tab).header("cookie", cookie), "").await;
        assert!(!page.text.contains(NOTICE), "{other_tab}");
        assert_eq!(page.header("set-cookie"), "", "{other_tab}");
    }
    let page = follow(&router, &paused).await;
    assert!(page.text.contains(NOTICE));
    let (name, _) = cookie.split_once('=').unwrap();
    assert!(page.header("set-cookie").starts_with(&format!("{name}=; Max-Age=0")));
}
