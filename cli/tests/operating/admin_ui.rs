//! Tests `einmal serve` in a real browser.

pub(crate) mod browser;
mod escaping;
mod incident;
pub(crate) mod server;

use fantoccini::key::Key;

use self::browser::Browser;
use self::server::{Server, TOKEN};
use crate::harness::{Deployment, StoreKind, dead_letter_count, until};

/// Formats `count` with thousands separators, as the admin UI does.
fn with_separators(count: usize) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", with_separators(count / 1000), count % 1000)
    }
}

#[tokio::test]
async fn redrive_started_in_browser_survives_killed_workers() {
    let Some(browser) = Browser::start("admin_ui::redrive").await else { return };
    let (mut deployment, half) = (Deployment::new(StoreKind::Sled).unwrap(), dead_letter_count() / 2);
    deployment.create_dead_letters(dead_letter_count());
    deployment.start_worker();
    let server = Server::start(&deployment, &[], Some(TOKEN));
    browser.log_in(&server.url, TOKEN).await;
    browser.wait_for_text("#dead", &with_separators(dead_letter_count())).await;
    browser.wait_for_text("#workers .badge", "running").await;

    browser.click("#errors h3 a").await;
    browser.wait_for_text("#total", &with_separators(dead_letter_count())).await;
    browser.click("#redrive").await;
    browser
        .wait_for_text("h1", &format!("Redrive {} dead letters?", with_separators(dead_letter_count())))
        .await;
    browser.wait_for_text("[data-count=run]", &with_separators(half)).await;
    browser.wait_for_text("[data-count=answered]", &with_separators(half)).await;
    browser.fill("[name=rate]", &(dead_letter_count() / 10).to_string()).await;
    browser.fill("[name=why]", "the tax table is back").await;
    assert_eq!(deployment.runs(), half, "nothing may run before the confirmation");
    browser.click("#confirm").await;
    browser.wait_for_text(".redrive .badge", "running").await;

    // The page is not reloaded from here on, so every update must come from its script.
    for runs in [half + half / 5, half + half / 2] {
        until("more dead letters to run", || deployment.runs() > runs);
        deployment.kill_workers();
        browser.wait_for_text("#stale", "These numbers are out of date: the store is unavailable.").await;
        deployment.start_worker();
        browser.wait_for_text("#stale", "").await;
    }
    browser.wait_for_text(".redrive .badge", "done").await;
    for name in ["done", "answered", "failed", "refused", "gone", "under-way", "left"] {
        let count = if matches!(name, "done" | "answered") { half } else { 0 };
        browser.wait_for_text(&format!("[data-count={name}]"), &with_separators(count)).await;
    }
    browser.wait_for_text("#dead", "0").await;

    deployment.kill_workers();
    browser.click("nav [href=letters]").await;
    browser.wait_for_text("h1", "The store is unavailable").await;
    browser.check_layout("store-unavailable").await;
    deployment.assert_each_once(dead_letter_count());
}

#[tokio::test]
async fn ui_works_by_keyboard_and_keeps_focus_on_refresh() {
    let Some(browser) = Browser::start("admin_ui::keyboard").await else { return };
    let mut deployment = Deployment::new(StoreKind::Sled).unwrap();
    deployment.create_dead_letters(4);
    deployment.start_worker();
    let server = Server::start(&deployment, &[], None);
    let (tab, enter) = (Key::Tab, Key::Enter);
    browser.open(&server.url).await;
    browser.check_layout("log-in").await;
    browser.tab_to("[name=token]").await;
    browser.press(&format!("{}{tab}ada{enter}", server.generated_token.as_ref().unwrap())).await;
    browser.wait_for_text("#dead", "4").await;

    browser.tab_to("#errors h3 a").await;
    let now = browser.evaluate("document.querySelector('#live').textContent").await;
    browser
        .wait_for_script(
            "the page to refresh",
            &format!("document.querySelector('#live').textContent != {now}"),
        )
        .await;
    assert_eq!(browser.evaluate("document.activeElement.matches('#errors h3 a:focus-visible')").await, true);

    // The remaining steps must work without JavaScript.
    browser.disable_scripts().await;
    browser.press(&enter.to_string()).await;
    browser.tab_to("#archive").await;
    browser.press(&enter.to_string()).await;
    browser.tab_to("[name=why]").await;
    browser.press(&format!("not ours{enter}")).await;
    browser.wait_for_text("#notice", "Archived: 4 dead letters.").await;
    browser.tab_to("[type=search]").await;
    browser.press(&format!("order-1{enter}")).await;
    browser.wait_for_text("#key .badge", "failed").await;
    browser.check_layout("message").await;
    browser.tab_to("nav [href=audit]").await;
    browser.press(&enter.to_string()).await;
    browser.wait_for_text("[data-label=Why]", "not ours").await;
    browser.wait_for_text("[data-label=Who]", "ada (token)").await;

    let reader = Server::start(&deployment, &["--read-only"], Some(TOKEN));
    browser.log_in(&format!("{}letter?archived=1&id=order-1", reader.url), TOKEN).await;
    browser.wait_for_text("h1", "Archived dead letter").await;
    assert_eq!(browser.evaluate("document.querySelectorAll('main .button, main button').length").await, 0);
}

#[test]
fn serve_refuses_short_token_and_public_address_without_host() {
    let mut deployment = Deployment::new(StoreKind::Sled).unwrap();
    deployment.start_worker();
    let refusal = |arguments: &[&str]| {
        let output = deployment.einmal(arguments).env("EINMAL_ADMIN_TOKEN", "hush").output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && !message.contains("hush"), "{message}");
        message
    };
    assert!(refusal(&["serve", "--listen", "127.0.0.1:0"]).contains("at least 20 characters"));
    assert!(refusal(&["serve", "--listen", "0.0.0.0:0"]).contains("needs --host"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{TOKEN}\n")).unwrap();
    let server = Server::start(&deployment, &["--token-file", file.path().to_str().unwrap()], Some("hush"));
    assert_eq!(server.generated_token, None);
}
