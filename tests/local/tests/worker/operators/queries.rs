//! Tests of the operator's read-only queries: dead-letter groups, filters, and worker reports.

use einmal::Clock;
use einmal::store::{RecordQuery, State};
use einmal_testkit::Method;

use super::*;

#[tokio::test]
async fn dead_letters_are_grouped_by_error_pattern_and_selected_by_filters() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(5)).await;
    advance_time(&fixture.clock, 60 * SECOND).await;
    let since = fixture.clock.wall();
    fixture.deliver(["6f1c2a9e-aaaa-4bbb-8ccc-0123456789ab", "tea"]).await;
    fixture.deliver(('a'..='m').map(String::from)).await;

    let groups = fixture.operator.groups(&Filter::default()).await.unwrap();
    let shown: Vec<_> = groups.iter().take(2).map(|group| (group.count, group.error.as_deref())).collect();
    assert_eq!((shown, groups.len()), (vec![(6, Some("no rate for #")), (5, None)], 11));
    assert_eq!(groups[0].last_at.since(groups[0].first_at), 60 * SECOND);

    let text = |text: &str| Some(text.to_owned());
    let all = Filter::default;
    for (filter, count) in [
        (Filter { group: groups[0].id.clone(), ..all() }, 6),
        (Filter { since: Some(since), ..all() }, 15),
        (Filter { until: Some(groups[0].first_at), ..all() }, 5),
        (Filter { error: text("FOR TEA"), ..all() }, 1),
        (Filter { ids: vec!["a".into(), "m-1".into()], ..all() }, 2),
        (Filter { letter: text(&groups[0].example.id[..12]), ..all() }, 1),
        (Filter { headers: vec![("Message-Id".into(), Some(b"tea".into()))], ..all() }, 1),
        (Filter { headers: vec![("tenant".into(), None)], ..all() }, 0),
        (Filter { scope: text(SCOPE), reason: text("rejected"), limit: Some(7), ..all() }, 7),
        (Filter { scope: text("mail"), ..all() }, 0),
        (Filter { reason: text("attempts"), ..all() }, 0),
    ] {
        assert_eq!(fixture.operator.select(&filter).await.unwrap().len(), count, "{filter:?}");
    }
}

#[tokio::test]
async fn worker_writes_reports_only_while_an_operator_requests_them() {
    let mut fixture = Fixture::new();
    let (faults, inner_store) = (fixture.store.faults(), fixture.store.inner().clone());
    advance_time(&fixture.clock, 10 * SECOND).await;
    assert_eq!(faults.calls(Method::SettleMany), 0);

    fixture.gates.close("a");
    fixture.running().source.push(delivery(0, "a"));
    let [report] = &drive(&fixture.clock, fixture.operator.workers()).await.unwrap()[..] else { panic!() };
    assert_eq!((report.scope.as_str(), report.in_flight, report.pid), (SCOPE, 1, std::process::id()));
    let query = RecordQuery { state: Some(State::InProgress), limit: 10, ..RecordQuery::default() };
    assert_eq!(fixture.operator.keys(query).await.unwrap().keys[0].owner.as_ref(), Some(&report.process));

    fixture.gates.open("a");
    advance_time(&fixture.clock, 40 * SECOND).await;
    let writes = faults.calls(Method::SettleMany);
    advance_time(&fixture.clock, 30 * SECOND).await;
    assert_eq!(faults.calls(Method::SettleMany), writes + 1, "only the history of that minute is written");
    assert_eq!(
        inner_store.queue().unwrap().look().await.unwrap().len(),
        1,
        "the worker must leave nothing in the store except its dead letter"
    );
    for internal in ["einmal:watchers", "einmal:reports"] {
        let (name, list_kind) =
            (einmal::store::queue::QueueName::new(internal).unwrap(), einmal::store::queue::ListKind::Dead);
        assert_eq!(
            inner_store.queue().unwrap().list(&name, list_kind, None, 10).await.unwrap().entries,
            [],
            "{internal}"
        );
    }

    fixture.kill().await;
    assert_eq!(drive(&fixture.clock, fixture.operator.workers()).await.unwrap(), []);
}
