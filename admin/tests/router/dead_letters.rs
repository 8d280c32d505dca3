//! Tests of the dead-letter list: groups, paging, check boxes, time filters and indexing.

use std::collections::BTreeSet;
use std::ops::Range;

use einmal::operator::Actor;
use einmal_testkit::{Fault, Method};

use crate::fixture::{Fixture, as_reader, confirm, get, key, open, send};

/// Adds the dead letters `m<number>`, which failed `number` hours after the epoch. The number replaces `{}` in `error`.
async fn add(fixture: &Fixture, numbers: Range<u64>, error: &str) {
    for number in numbers {
        let (error, at) = (error.replace("{}", &number.to_string()), (number * 3_600_000_000).to_string());
        let headers = [("einmal-detail", &*error), ("einmal-last-at", &*at)];
        fixture.add_dead_letter(&format!("m{number}"), "rejected", &headers).await;
    }
}

#[tokio::test]
async fn group_buttons_act_on_one_error_which_the_prompt_and_audit_log_name() {
    let fixture = Fixture::new().await;
    add(&fixture, 1..4, "charging cus_Xk{}Qz81LmA: HTTP 503").await;
    add(&fixture, 4..5, "charging cus_Xk{}Qz81LmA: HTTP 402").await;
    let router = fixture.router();
    let list = open(&router, "/letters").await;
    list.assert_shows(&["3charging cus_<id>: HTTP 503", "1charging cus_<id>: HTTP 402", "Retries exhausted"]);
    list.assert_shows(&["(1970-01-01 01:00:00 UTC) Last seen", "(1970-01-01 03:00:00 UTC)"]);
    open(&router, &list.link_after(r#"id="redrive""#)).await.assert_shows(&[
        "503",
        "402",
        "different groups",
    ]);

    let redrive = list.link_after("redrive-group");
    let group_id = redrive.split_once("group=").unwrap().1.split('&').next().unwrap();
    open(&router, &redrive).await.assert_shows(&["Redrive 3 dead letters?"]);
    confirm(&router, &redrive, "").await;
    for path in [&redrive, &list.link_after("<h3>"), "/audit"] {
        let text = open(&router, path).await.visible();
        assert!(
            text.contains("HTTP 503") && !text.contains("HTTP 402") && !text.contains(group_id),
            "{text}"
        );
    }
    confirm(&router, &list.link_after("archive-group"), "").await;
    assert_eq!(fixture.dead_letter_ids(false).await, ["a", "b", "m4"]);
}

#[tokio::test]
async fn cause_that_names_tenants_and_hosts_is_one_group_headed_by_the_error() {
    let fixture = Fixture::new().await;
    let prefix = "the handler failed with a permanent error";
    add(&fixture, 1..3, &format!("{prefix}: tenant acme: acme.example.com: certificate expired")).await;
    add(&fixture, 3..5, &format!("{prefix}: tenant globex: eu{{}}.globex.de:443: certificate expired")).await;
    add(&fixture, 5..6, &format!("{prefix}: tenant acme: acme.example.com: certificate revoked")).await;
    let router = fixture.router();
    let list = open(&router, "/letters").await;
    list.assert_shows(&["4tenant <name>: <host>: certificate expired", "2tenant acme", "1tenant acme"]);
    assert!(!list.visible().contains(prefix));
    open(&router, &list.link_after("redrive-group")).await.assert_shows(&["Redrive 4 dead letters?"]);
    confirm(&router, &list.link_after("archive-group"), "").await;
    assert_eq!(fixture.dead_letter_ids(false).await, ["a", "b", "m5"]);
}

#[tokio::test]
async fn name_that_the_message_carries_does_not_split_a_cause() {
    let fixture = Fixture::new().await;
    for (name, header) in [("acme", "X-Tenant-Id"), ("boeing", "einmal-ordering-key"), ("redis", "cache")] {
        let error = format!("the handler failed with a permanent error: syncing {name}: timed out");
        fixture.add_dead_letter(name, "rejected", &[("einmal-detail", &error), (header, name)]).await;
    }
    let router = fixture.router();
    let list = open(&router, "/letters?error=syncing").await;
    list.assert_shows(&["2syncing <name>: timed out", "1syncing redis: timed out"]);
    confirm(&router, &list.link_after("archive-group"), "").await;
    assert_eq!(fixture.dead_letter_ids(false).await, ["a", "b", "redis"]);
}

#[tokio::test]
async fn group_buttons_never_select_more_than_their_row_shows() {
    let fixture = Fixture::new().await;
    add(&fixture, 1..4, "cannot reach 10.0.0.7").await;
    add(&fixture, 4..6, "cannot reach 10.0.0.8").await;
    let router = fixture.router();
    let list = open(&router, "/letters").await;
    list.assert_shows(&["5cannot reach <", "3cannot reach 10.0.0.7", "2cannot reach 10.0.0.8"]);
    let prompt = open(&router, &list.link_after("redrive-group")).await;
    prompt.assert_shows(&["3 × cannot reach 10.0.0.7", "2 × cannot reach 10.0.0.8"]);
    for path in [&list.link_after(r#"class="variants""#), "/letters?limit=5", "/letters?error=0.7"] {
        let redrive = open(&router, path).await.link_after("redrive-group");
        open(&router, &redrive).await.assert_shows(&["Redrive 3 dead letters?"]);
    }
}

#[tokio::test]
async fn catch_all_group_has_no_actions_but_leads_to_rows_that_do() {
    let fixture = Fixture::new().await;
    for number in 0..15 {
        add(&fixture, number..number + 1, &format!("HTTP {}", 400 + number)).await;
    }
    let list = open(&fixture.router(), "/letters").await;
    assert!(!list.after("Various other errors").split("</article>").next().unwrap().contains("move?"));
    let split = open(&fixture.router(), &list.link_after("split-group")).await;
    assert_eq!(split.text.matches("redrive-group").count(), 15);
}

#[tokio::test]
async fn redrive_prompt_says_that_its_scope_is_paused() {
    let fixture = Fixture::new().await;
    assert!(!open(&fixture.router(), "/move?action=redrive").await.text.contains("is paused"));
    fixture.operator.pause(key("a").scope(), &Actor::new("test", "")).await.unwrap();
    open(&fixture.router(), "/move?action=redrive").await.assert_shows(&["orders is paused"]);
}

#[tokio::test]
async fn paging_shows_every_dead_letter_group_and_audit_entry_once() {
    let fixture = Fixture::new().await;
    add(&fixture, 0..101, "timeout").await;
    for number in 0..101 {
        let name = format!("item-{number}");
        fixture.add_dead_letter(&name, "parked", &[("einmal-scope", &name)]).await;
        fixture.operator.record(&Actor::new("test", ""), "note", name, Some(&key("b"))).await.unwrap();
    }
    let router = fixture.router();
    for (first, marker) in [
        ("/letters?reason=rejected", r#"name="pick" value=""#),
        ("/letters?reason=parked", r#"<h3><a href=""#),
        ("/audit", "item-"),
        ("/audit?scope=orders&id=b", "item-"),
    ] {
        let (mut path, mut items) = (first.to_owned(), Vec::new());
        loop {
            let page = open(&router, &path).await;
            items.extend(
                page.text.split(marker).skip(1).map(|rest| rest.split('>').next().unwrap().to_owned()),
            );
            if page.visible().contains("101–") {
                break;
            }
            assert!(items.len() <= 100, "{path}");
            path = page.link_after(r#"rel="next""#);
        }
        assert_eq!((items.len(), BTreeSet::from_iter(&items).len()), (101, 101), "{first}");
    }
    let beyond = open(&router, &format!("/letters?reason=rejected&page={}", usize::MAX)).await;
    beyond.assert_shows(&["m100", "101–101 of 101"]);
    assert!(!beyond.text.contains(r#"rel="next""#));
}

#[tokio::test]
async fn check_boxes_select_exactly_the_checked_dead_letters() {
    let fixture = Fixture::new().await;
    add(&fixture, 1..12, "timeout").await;
    let router = fixture.router();
    assert!(open(&router, "/letters").await.text.contains(r#"name="picked" value="1""#));
    assert!(!send(&router, as_reader(get("/letters")), "").await.text.contains("checkbox"));
    let none = "/move?picked=1&action=archive";
    send(&router, get(none), "").await.assert_shows(&["Nothing is selected"]);
    confirm(&router, &format!("{none}&pick=m1&pick=m3"), "").await;
    assert_eq!(fixture.dead_letter_ids(true).await, ["old", "m1", "m3"]);

    fixture.add_dead_letter("b", "bad_id", &[("einmal-scope", "billing")]).await;
    send(&router, get(&format!("{none}&pick=b")), "").await.assert_shows(&["several scopes"]);
}

#[tokio::test]
async fn time_filters_accept_what_the_page_and_the_command_print() {
    let fixture = Fixture::new().await;
    add(&fixture, 22..26, "timeout").await;
    for (query, total) in [
        ("since=1970-01-01+23:00:00+UTC", 3),
        ("since=1970-01-02+00:00:00+%2B01:00", 3),
        ("since=1970-01-02", 2),
        ("until=1970-01-01", 2),
        ("since=03:00", 0),
        ("until=2h+ago", 4),
        ("until=5%C2%A0min+ago", 4),
    ] {
        let page = open(&fixture.router(), &format!("/letters?reason=rejected&{query}")).await;
        assert!(page.text.contains(&format!(r#"id="total">{total}<"#)), "{query}");
        page.assert_shows(&["Since (UTC)", " UTCClear the filter"]);
    }
}

#[tokio::test(start_paused = true)]
async fn pages_show_progress_while_the_index_is_built() {
    let fixture = Fixture::new().await;
    add(&fixture, 0..3000, "timeout").await;
    let router = fixture.router();
    // Every read hangs, and is released until the indexing has begun.
    fixture.faults.seeded(1, 1.0, &[Fault::HangBefore]);
    let begin = async {
        while fixture.operator.indexing().is_none() {
            fixture.faults.release();
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    };
    let begin = tokio::time::timeout(std::time::Duration::from_secs(10), begin);
    tokio::join!(send(&router, get("/letters"), ""), begin).1.unwrap();
    for path in [
        "/letters",
        "/letter?letter=m7",
        "/message?scope=orders&id=m7",
        "/search?id=m7",
        "/move?action=redrive",
    ] {
        let page = send(&router, get(path), "").await;
        assert_eq!(page.status, 202);
        assert!(page.text.contains("<progress") && page.header("refresh").starts_with("1; url=?"), "{path}");
    }
    fixture.faults.clear();
    fixture.faults.release();
    open(&router, "/letters").await.assert_shows(&["Dead letters 3,002"]);
}

#[tokio::test(start_paused = true)]
async fn store_reads_of_a_page_do_not_grow_with_the_dead_letters() {
    let mut reads = Vec::new();
    for total in [2000, 8000] {
        let fixture = Fixture::new().await;
        add(&fixture, 0..total, "timeout").await;
        let (router, last) = (fixture.router(), total - 1);
        open(&router, "/letters").await;
        let before = fixture.faults.calls(Method::Get);
        for path in [
            "/letters".to_owned(),
            "/letters?page=1000".to_owned(),
            "/move?action=archive".to_owned(),
            format!("/move?action=redrive&pick=m{last}"),
            format!("/letter?letter=m{last}"),
            format!("/message?scope=orders&id=m{last}"),
            format!("/search?id=m{last}"),
        ] {
            assert!(send(&router, get(&path), "").await.status < 400, "{path}");
        }
        reads.push(fixture.faults.calls(Method::Get) - before);
        open(&router, "/move?action=redrive").await.assert_shows(&["estimated from a sample"]);
    }
    assert!(reads.last() <= reads.first(), "{reads:?}");
}

#[tokio::test]
async fn filters_accept_the_error_and_the_reason_as_they_are_shown() {
    let fixture = Fixture::new().await;
    add(&fixture, 22..26, "no tax rate for region 17").await;
    let page = open(&fixture.router(), "/letters?reason=Rejected&error=for+region+%23").await;
    assert!(page.text.contains(r#"id="total">4<"#));
}

#[tokio::test(start_paused = true)]
async fn long_search_archive_and_delete_show_progress_and_then_their_result() {
    let fixture = Fixture::new().await;
    add(&fixture, 0..1100, "timeout").await;
    let router = fixture.router();
    let reload = |path: &str, page: &crate::fixture::Reply| {
        format!("{path}{}", page.header("refresh").strip_prefix("1; url=").unwrap())
    };

    open(&router, "/letters").await;
    open(&router, "/letters").await;
    let before = fixture.faults.calls(Method::Get);
    open(&router, "/letters?error=timeout").await;
    fixture.faults.at(Method::Get, fixture.faults.calls(Method::Get) - before - 3, Fault::HangBefore);
    let searching = send(&router, get("/letters?error=timeout"), "").await;
    searching.assert_shows(&["Searching dead letters", " of 1,102"]);
    fixture.faults.release();
    open(&router, &reload("/letters", &searching)).await.assert_shows(&["Dead letters 1,100"]);

    for (action, write, title) in [("archive", 400, "Moving"), ("delete&archived=1", 4, "Deleting")] {
        let (path, body) =
            open(&router, &format!("/move?reason=rejected&action={action}")).await.confirm_request();
        fixture.faults.at(Method::SettleMany, write, Fault::HangBefore);
        let next = reload("/move", &send(&router, crate::fixture::post(&path), &body).await);
        send(&router, get(&next), "").await.assert_shows(&[title, " of 1,100"]);
        let by_another_user = send(&router, as_reader(get(&next.replace("/move", "/letters"))), "").await;
        assert_eq!(by_another_user.status, 200);
        fixture.faults.release();
        assert!(send(&router, get(&next), "").await.header("set-cookie").contains("n=1100"));
    }
    assert_eq!(fixture.dead_letter_ids(true).await, ["old"]);
}

#[tokio::test]
async fn redrive_warns_that_providers_may_have_forgotten_old_keys() {
    let router = Fixture::new().await.router();
    let page = open(&router, "/move?action=redrive").await;
    page.assert_shows(&["without steps: 2 of those that will run", "may have forgotten"]);
}

#[tokio::test]
async fn import_without_a_record_is_redriven_only_if_its_box_is_checked() {
    use einmal::operator::Reading;
    use einmal::{Delivery, Position};

    let fixture = Fixture::new().await;
    let headers = [
        ("einmal-scope", "orders"),
        ("einmal-id", "c"),
        ("einmal-letter-id", "c"),
        ("einmal-reason", "rejected"),
        ("einmal-last-at", "1000000"),
    ];
    let headers = headers.map(|(name, value)| (name.into(), Some(value.into())));
    let copy = Delivery::new(Position::in_queue("dead"), None).with_headers(headers.into_iter().collect());
    fixture.operator.collect_unless_completed(&[copy], None, Reading::Moves).await.unwrap();
    let router = fixture.router();
    let path = "/move?action=redrive&reason=rejected";
    open(&router, path).await.assert_shows(&["will be left out", "even if they have run before"]);
    // The fixture has one redrive already.
    for (fields, redrives) in [("", 1), ("&include_unrecorded=1", 2)] {
        confirm(&router, path, fields).await;
        assert_eq!(fixture.operator.redrives().await.unwrap().len(), redrives);
    }
}
