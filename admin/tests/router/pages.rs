//! Tests of the read-only pages: mount paths, search, pagination, filters and error pages.

use axum::Router;

use crate::fixture::{Fixture, NAME, get, send};

#[tokio::test]
async fn router_works_at_the_root_and_under_any_path() {
    let admin = Fixture::new().await.router();
    let as_service = Router::new().nest_service("/ops/admin", admin.clone());
    for (router, path, location, base) in [
        (admin.clone(), "/", "overview", ""),
        (as_service.clone(), "/ops/admin", "./admin/overview", "/ops/admin"),
        (as_service, "/ops/admin/", "overview", "/ops/admin"),
        (Router::new().nest("/admin", admin.clone()), "/admin", "./admin/overview", "/admin"),
        (Router::new().nest("/{team}/", admin), "/red/", "overview", "/red"),
    ] {
        assert_eq!(send(&router, get(path), "").await.header("location"), location, "{path}");
        assert_eq!(send(&router, get(&format!("{base}/style.css")), "").await.status, 200);
        let page = send(&router, get(&format!("{base}/letters")), "").await;
        assert!(page.status == 200 && !page.text.contains("=\"/"), "links must be relative: {}", page.text);
        let log_in =
            send(&router, crate::fixture::unauthenticated("GET", &format!("{base}/keys?state=failed")), "")
                .await;
        assert!(log_in.text.contains(r#"name="next" value="keys?state=failed""#));
    }
}

#[tokio::test]
async fn search_finds_a_message_by_key_or_dead_letter() {
    let router = Fixture::new().await.router();
    for id in ["done", "a", "old"] {
        let found = send(&router, get(&format!("/search?id={id}&scope=")), "").await;
        assert_eq!(found.header("location"), format!("message?scope=orders&id={id}"));
    }
    assert!(send(&router, get("/search?id=none"), "").await.text.contains("No message has this ID"));
}

#[tokio::test]
async fn key_list_is_paginated() {
    let fixture = Fixture::new().await;
    for number in 0..150 {
        fixture.complete(&format!("many-{number}")).await;
    }
    let (mut next, mut found) = (Some("state=completed".to_owned()), 0);
    while let Some(query) = next {
        let page = send(&fixture.router(), get(&format!("/keys?{query}")), "").await.text;
        found += page.matches("id=many-").count();
        let link =
            page.split_once(r#"class="button" href="keys?"#).and_then(|(_, rest)| rest.split('"').next());
        next = link.map(|link| link.replace("&amp;", "&"));
    }
    assert_eq!(found, 150);
}

#[tokio::test]
async fn filters_apply_and_invalid_input_gets_400() {
    let router = Fixture::new().await.router();
    for (query, total) in
        [("", 2), ("id=b", 1), ("since=1h", 0), ("until=2000-01-01+00:00:00", 2), ("archived=1", 1)]
    {
        let page = send(&router, get(&format!("/letters?{query}")), "").await.text;
        assert!(page.contains(&format!(r#"id="total">{total}<"#)), "{query}");
    }
    for path in [
        "/letters?since=soon",
        "/letters?since=1h&until=2h",
        "/letters?limit=-1",
        "/keys?state=x",
        "/keys?after=!",
        "/search?id=%00",
        "/message",
    ] {
        let page = send(&router, get(path), "").await;
        assert!(page.status == 400 && page.text.contains(NAME), "{path}");
    }
}

#[tokio::test]
async fn unavailable_store_gives_a_503_page() {
    let fixture = Fixture::new().await;
    fixture.faults.down(true);
    for path in ["/overview", "/letters", "/message?scope=orders&id=a", "/move?action=redrive"] {
        let page = send(&fixture.router(), get(path), "").await;
        assert_eq!(page.status, 503, "{path}");
        assert!(page.text.contains("The store is unavailable") && page.text.contains(NAME));
    }
}

#[tokio::test]
async fn invalid_filter_is_shown_with_its_form() {
    let router = Fixture::new().await.router();
    let page = send(&router, get("/letters?error=timeout&since=soon"), "").await;
    assert_eq!(page.status, 400);
    page.assert_shows(&["is invalid"]);
    let form = page.after(r#"<details class="card" open>"#);
    assert!(form.contains(r#"value="timeout""#) && form.contains(r#"value="soon""#), "{form}");
}
