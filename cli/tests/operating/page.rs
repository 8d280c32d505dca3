//! `einmal serve` in a real browser. Pictures of the pages are left in `target/tmp/screenshots`.

mod browser;
mod server;
mod text;

use fantoccini::key::Key;

use self::browser::Browser;
use self::server::{Server, TOKEN};
use crate::harness::{Kind, Scene, many, until};

/// As the page writes it.
fn shown(count: usize) -> String {
    if count < 1000 { count.to_string() } else { format!("{},{:03}", shown(count / 1000), count % 1000) }
}

#[tokio::test]
async fn a_redrive_by_clicks_while_workers_are_killed() {
    let Some(browser) = Browser::start("page::redrive").await else { return };
    let (mut scene, half) = (Scene::new(Kind::Sled).unwrap(), many() / 2);
    scene.make_letters(many());
    scene.start_worker();
    let server = Server::start(&scene, &[], Some(TOKEN));
    browser.log_in(&server.url, TOKEN).await;
    browser.sees("#dead", &shown(many())).await;
    browser.sees("#workers .badge", "ready").await;

    browser.click("#reasons a").await;
    browser.sees("#groups tbody a", "rejected: no tax rate for #").await;
    browser.pictures("letters").await;
    browser.click("#redrive").await;
    browser.sees("h1", &format!("Redrive {} letters?", shown(many()))).await;
    browser.sees("[data-count=run]", &shown(half)).await;
    browser.sees("[data-count=answered]", &shown(half)).await;
    browser.fill("[name=rate]", &(many() / 10).to_string()).await;
    browser.fill("[name=why]", "the tax table is back").await;
    browser.pictures("question").await;
    assert_eq!(scene.runs(), half, "a question runs nothing");
    browser.click("#confirm").await;
    browser.sees(".redrive .badge", "running").await;

    // From here on the page is not loaded again: what it shows, its script has fetched.
    for runs in [half + half / 5, half + half / 2] {
        until("more letters run", || scene.runs() > runs);
        scene.kill_workers();
        browser.sees("#stale", "These numbers are old: the store does not answer.").await;
        scene.start_worker();
        browser.sees("#stale", "").await;
    }
    browser.pictures("overview").await;
    browser.sees(".redrive .badge", "done").await;
    for name in ["done", "answered", "failed", "refused", "gone", "under-way", "left"] {
        let count = if matches!(name, "done" | "answered") { half } else { 0 };
        browser.sees(&format!("[data-count={name}]"), &shown(count)).await;
    }
    browser.sees("#dead", "0").await;

    scene.kill_workers();
    browser.click("nav [href=letters]").await;
    browser.sees("h1", "The store does not answer").await;
    browser.pictures("away").await;
    scene.assert_each_once(many());
}

#[tokio::test]
async fn all_by_keyboard_and_the_focus_stays() {
    let Some(browser) = Browser::start("page::keyboard").await else { return };
    let mut scene = Scene::new(Kind::Sled).unwrap();
    scene.make_letters(4);
    scene.start_worker();
    let server = Server::start(&scene, &[], None);
    let (tab, enter) = (Key::Tab, Key::Enter);
    browser.open(&server.url).await;
    browser.pictures("log-in").await;
    browser.tab_to("[name=token]").await;
    browser.press(&format!("{}{tab}ada{enter}", server.made_token.as_ref().unwrap())).await;
    browser.sees("#dead", "4").await;

    browser.tab_to("#reasons a").await;
    let now = browser.ask("document.querySelector('#live').textContent").await;
    browser
        .waits("the page is refreshed", &format!("document.querySelector('#live').textContent != {now}"))
        .await;
    assert_eq!(browser.ask("document.activeElement.matches('#reasons a:focus-visible')").await, true);

    // The rest needs no script.
    browser.without_script().await;
    browser.press(&enter.to_string()).await;
    browser.tab_to("#archive").await;
    browser.press(&enter.to_string()).await;
    browser.tab_to("[name=why]").await;
    browser.press(&format!("not ours{enter}")).await;
    browser.sees("#notice", "Moved into the archive: 4 letters.").await;
    browser.tab_to("[type=search]").await;
    browser.press(&format!("order-1{enter}")).await;
    browser.sees("#key .badge", "failed").await;
    browser.pictures("message").await;
    browser.tab_to("nav [href=audit]").await;
    browser.press(&enter.to_string()).await;
    browser.sees("[data-label=Why]", "not ours").await;
    browser.sees("[data-label=Who]", "ada (token)").await;
    browser.pictures("audit").await;

    let reader = Server::start(&scene, &["--read-only"], Some(TOKEN));
    browser.log_in(&format!("{}letter?archived=1&id=order-1", reader.url), TOKEN).await;
    browser.sees("h1", "Archived letter").await;
    assert_eq!(browser.ask("document.querySelectorAll('main .button, main button').length").await, 0);
}

#[test]
fn a_page_that_would_be_open_or_useless_is_not_served() {
    let mut scene = Scene::new(Kind::Sled).unwrap();
    scene.start_worker();
    let refusal = |arguments: &[&str]| {
        let output = scene.einmal(arguments).env("EINMAL_ADMIN_TOKEN", "hush").output().unwrap();
        let words = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && !words.contains("hush"), "{words}");
        words
    };
    assert!(refusal(&["serve", "--listen", "127.0.0.1:0"]).contains("at least 20 characters"));
    assert!(refusal(&["serve", "--listen", "0.0.0.0:0"]).contains("needs --host"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{TOKEN}\n")).unwrap();
    let server = Server::start(&scene, &["--token-file", file.path().to_str().unwrap()], Some("hush"));
    assert_eq!(server.made_token, None);
}
