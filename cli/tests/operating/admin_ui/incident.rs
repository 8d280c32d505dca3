//! Plays an incident through in the browser: notice it, find the cause, pause, redrive one group and resume.
//!
//! To try the incident by hand, set `EINMAL_TEST_INCIDENT` to a new directory. The test then only runs the service on
//! a store in that directory, until it is killed.

mod service;

use std::collections::BTreeSet;

use serde_json::json;

use self::service::Service;
use super::browser::Browser;
use super::server::{Server, TOKEN};
use crate::harness::{Deployment, StoreKind};

const FIXED_ERROR: &str = "no tax rate for region #";

async fn confirm(browser: &Browser, title: &str, reason: &str) {
    browser.wait_for_text("h1", title).await;
    browser.fill("[name=why]", reason).await;
    browser.click("#confirm").await;
    browser.wait_for_element("#notice").await;
}

async fn assert_workers_are_on_the_first_screen(browser: &Browser) {
    browser.wait_for_element("#workers table").await;
    let bottom = browser
        .evaluate("document.querySelector('#workers table').getBoundingClientRect().bottom + scrollY")
        .await;
    assert!(bottom.as_f64().unwrap() <= 800.0, "{bottom}");
}

#[tokio::test(flavor = "multi_thread")]
async fn incident_is_resolved_by_redriving_only_the_fixed_cause() {
    if let Ok(address) = std::env::var("EINMAL_TEST_INCIDENT") {
        Service::start(&address, 300).await;
        eprintln!("The incident is ready: einmal --store {address} serve");
        return std::future::pending().await;
    }
    let Some(browser) = Browser::start("admin_ui::incident").await else { return };
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let service = Service::start(&deployment.address, 30).await;
    let affected: BTreeSet<_> = service.runs.lock().unwrap().without_tax_rate.iter().copied().collect();
    let live_runs = || service.runs.lock().unwrap().live.clone();
    let server = Server::start(&deployment, &["--show-payloads"], Some(TOKEN));

    // Notice the incident.
    browser.log_in(&server.url, TOKEN).await;
    browser.wait_for_text("#errors h3", FIXED_ERROR).await;
    browser.wait_for_element("#activity .chart.bad rect").await;
    browser.wait_for_element("[href='pause?scope=payments']").await;
    browser
        .wait_for_script(
            "orders to wait for a retry",
            "parseInt(document.querySelector('#waiting').textContent) > 3",
        )
        .await;
    assert_workers_are_on_the_first_screen(&browser).await;
    // A worker reports retries only once they are 20 seconds old, which is worth the wait only for a picture.
    if std::env::var_os("EINMAL_TEST_SCREENSHOTS").is_some() {
        browser.wait_for_element("[data-alert=retrying]").await;
    }
    browser.check_layout("overview").await;
    service.end_outage();

    // Find the cause.
    browser.click("[data-alert=dead] a").await;
    browser.wait_for_text("#groups h3", FIXED_ERROR).await;
    assert_eq!(browser.evaluate("document.querySelectorAll('.group').length").await, 4);
    browser.check_layout("dead-letters").await;
    browser.click("#groups h3 a").await;
    browser.wait_for_text("#total", &affected.len().to_string()).await;
    browser.click("#pick-all").await;
    assert_eq!(browser.evaluate("document.querySelectorAll('[name=pick]:checked').length").await, 50);
    browser.click("#letters tbody a").await;
    browser.click("#look").await;
    browser.wait_for_element("pre").await;
    browser.check_layout("payload").await;
    browser.click("nav [href=audit]").await;
    browser.wait_for_text("h1", "Audit log").await;
    browser.evaluate("setTimeout(() => history.back())").await;
    browser.wait_for_element("#look").await;

    // Pause. The refreshes keep the chosen period, and leave the list of workers open.
    browser.click("nav [href=overview]").await;
    browser.click("[href='pause?scope=payments']").await;
    confirm(&browser, "Pause payments?", "checking the tax table").await;
    browser.click("#errors [href*='period=day']").await;
    browser.wait_for_text("#errors [aria-current]", "Last 24 hours").await;
    browser.wait_for_text("#workers .badge.warn", "paused").await;
    browser.click("#workers summary").await;
    let lag = "parseInt(document.querySelector('#lag').textContent)";
    let earlier_lag = browser.evaluate(lag).await;
    browser.wait_for_script("the lag to grow", &format!("{lag} > {earlier_lag}")).await;
    let view = "[document.querySelector('#workers details').open, document.querySelector('#errors [aria-current]').text]";
    assert_eq!(browser.evaluate(view).await, json!([true, "Last 24 hours"]));
    let runs_before = live_runs();

    // Redrive the one group whose cause is fixed.
    browser.click("nav [href=letters]").await;
    browser.click(".redrive-group").await;
    browser.wait_for_text("form #errors strong", FIXED_ERROR).await;
    browser.check_layout("confirmation").await;
    confirm(&browser, &format!("Redrive {} dead letters?", affected.len()), "the tax table is back").await;
    browser.wait_for_text("#redrives .badge", "paused").await;
    browser.check_layout("paused").await;
    assert_eq!(live_runs(), runs_before, "nothing may run during the pause");

    // Resume.
    browser.click("[data-alert=paused] a").await;
    confirm(&browser, "Resume payments?", "the tax table is back").await;
    browser.wait_for_text("[data-alert=redrive] strong", "The last redrive finished.").await;
    // The other errors continue, so the alert may also link to their dead letters.
    let result = format!("{0} of {0} messages completed, and 0 failed again.", affected.len());
    let has_result =
        format!("document.querySelector('[data-alert=redrive]').textContent.includes({result:?})");
    browser.wait_for_script("the result of the redrive", &has_result).await;
    browser.wait_for_text("#lag", "0").await;
    browser
        .wait_for_script("three errors to remain", "document.querySelectorAll('.trend').length == 3")
        .await;
    browser.wait_for_script("the retries to end", "!document.querySelector('[data-alert=retrying]')").await;
    assert_workers_are_on_the_first_screen(&browser).await;
    browser.check_layout("resolved").await;
    let mut redriven: Vec<_> =
        live_runs().into_iter().filter(|order| *order < service.first_live_order).collect();
    redriven.sort_unstable();
    assert_eq!(redriven, Vec::from_iter(affected), "each order without a tax rate runs once, and no other");

    browser.click("nav [href=audit]").await;
    browser.wait_for_element("[data-label=Why]").await;
    let audit = browser.evaluate("document.querySelector('tbody').innerText.toLowerCase()").await.to_string();
    assert!(["pause", "no tax rate", "resume"].iter().all(|text| audit.contains(text)), "{audit}");
    browser.check_layout("audit").await;

    browser.click("nav [href=queues]").await;
    browser.click("#queues [href*=reminders]").await;
    browser.wait_for_text("#entries .badge", "scheduled").await;
    browser.check_layout("queue").await;
}
