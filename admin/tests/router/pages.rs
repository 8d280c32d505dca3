//! What pages find, and where they can be mounted.

use axum::Router;

use crate::world::{NAME, World, get, send};

#[tokio::test]
async fn it_works_at_the_root_and_under_any_path() {
    let admin = World::new().await.router();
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
        assert!(page.status == 200 && !page.text.contains("=\"/"), "links are relative: {}", page.text);
        let log_in = send(&router, crate::world::bare("GET", &format!("{base}/keys?state=failed")), "").await;
        assert!(log_in.text.contains(r#"name="next" value="keys?state=failed""#));
    }
}

#[tokio::test]
async fn a_message_is_found_by_its_key_or_its_letter() {
    let router = World::new().await.router();
    for id in ["done", "a", "old"] {
        let found = send(&router, get(&format!("/search?id={id}&scope=")), "").await;
        assert_eq!(found.header("location"), format!("message?scope=orders&id={id}"));
    }
    assert!(send(&router, get("/search?id=none"), "").await.text.contains("No key has this id"));
}

#[tokio::test]
async fn keys_come_page_by_page() {
    let world = World::new().await;
    for number in 0..150 {
        world.complete(&format!("many-{number}")).await;
    }
    let (mut next, mut found) = (Some("state=completed".to_owned()), 0);
    while let Some(query) = next {
        let page = send(&world.router(), get(&format!("/keys?{query}")), "").await.text;
        found += page.matches("id=many-").count();
        let link =
            page.split_once(r#"class="button" href="keys?"#).and_then(|(_, rest)| rest.split('"').next());
        next = link.map(|link| link.replace("&amp;", "&"));
    }
    assert_eq!(found, 150);
}

#[tokio::test]
async fn letters_are_filtered_and_bad_input_is_explained() {
    let router = World::new().await.router();
    for (query, total) in
        [("", 2), ("id=b", 1), ("since=1h", 0), ("until=2000-01-01+00:00:00", 2), ("archived=1", 1)]
    {
        let page = send(&router, get(&format!("/letters?{query}")), "").await.text;
        assert!(page.contains(&format!(r#"id="total">{total}<"#)), "{query}");
    }
    for path in [
        "/letters?since=soon",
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
async fn a_store_that_is_away_gives_a_page_that_says_so() {
    let world = World::new().await;
    world.faults.down(true);
    for path in ["/overview", "/letters", "/message?scope=orders&id=a", "/move?action=redrive"] {
        let page = send(&world.router(), get(path), "").await;
        assert_eq!(page.status, 503, "{path}");
        assert!(page.text.contains("The store does not answer") && page.text.contains(NAME));
    }
}
