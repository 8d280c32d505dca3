//! Tests finding a customer's data, and that no command or page shows it after an erasure.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, Phase, Token};
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Erasure, Operator};
use einmal::outbox::{Message, Producer};
use einmal::store::queue::{ListKind, QueueName};
use einmal::store::{DedupStoreExt, RecordQuery};
use einmal::worker::CircuitBreaker;
use einmal::{
    Context, DedupKey, DedupStore, Failure, FjallConfig, FjallStore, MemoryStore, MessageId, Policy, Reply,
    Scope, SledConfig, SledStore,
};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{TestWorker, assert_contains, erased_exit, expect_exit, printed};
use crate::admin_ui::server::{Server, TOKEN};
use crate::harness::{Deployment, StoreKind, until};

const ADDRESS: &str = "lovelace@example.com";
const HOUR: Duration = Duration::from_secs(3600);

#[track_caller]
fn assert_erased(place: &str, shown: impl AsRef<[u8]>) {
    let shown = String::from_utf8_lossy(shown.as_ref());
    assert!(!shown.to_lowercase().contains("lovelace"), "{place} shows:\n{shown}");
}

fn column<'a>(list: &'a Value, pointer: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|row| row.pointer(pointer).unwrap().as_str().unwrap()).collect()
}

/// Starts a worker that copies each payload into its error, or into its result once it is fixed.
pub(super) fn start(deployment: &Deployment) -> (TestWorker, Arc<dyn DedupStore>) {
    let (mut worker, address) = (TestWorker::empty(), &deployment.address);
    worker.address.clone_from(address);
    let store = worker.runtime.block_on(async {
        let store: Arc<dyn DedupStore> = match deployment.kind {
            StoreKind::Sled => Arc::new(SledStore::open(SledConfig::new(address).unwrap()).await.unwrap()),
            StoreKind::Fjall => Arc::new(FjallStore::open(FjallConfig::new(address).unwrap()).await.unwrap()),
            StoreKind::Redis => {
                Arc::new(RedisStore::connect(RedisConfig::new(address).unwrap()).await.unwrap())
            }
            StoreKind::Postgres => {
                let config = PostgresConfig::new(address).unwrap();
                einmal_postgres::migrate(&config).await.unwrap();
                Arc::new(PostgresStore::connect(config).await.unwrap())
            }
        };
        store
    });
    let (is_fixed, effects) = (Arc::clone(&worker.is_fixed), Arc::clone(&worker.effects));
    worker.start_with(Arc::clone(&store), move |context: Context| {
        let payload = context.delivery().payload().cloned().unwrap();
        std::future::ready(if is_fixed.load(Ordering::SeqCst) {
            effects.lock().unwrap().push(context.key().id().as_str().to_owned());
            Ok(Reply::bytes(payload))
        } else {
            Err(Failure::reject(format!("cannot bill {}", String::from_utf8_lossy(&payload))))
        })
    });
    (worker, store)
}

fn check_commands(worker: &TestWorker, ids: &[&str]) {
    let lines = "stats, audit, dead-letters, dead-letters --archived, dead-letters --all, dead-letters --all --payload, \
        dead-letters --all --payload --archived, redrive status, redrive --dry-run, queue, queue list jobs:mail, \
        queue list receipts, list in-progress, list interrupted, list released, list dead-letter-pending, \
        list failed, list completed";
    for line in lines.split(", ").map(str::to_owned).chain(ids.iter().map(|id| format!("get {id}"))) {
        for format in [None, Some("--json")] {
            let output = worker.command(&line).args(format).output().unwrap();
            assert!(matches!(output.status.code(), Some(0 | 1)), "{line}: {}", printed(&output));
            assert_erased(&line, printed(&output));
        }
    }
    let mut watch = worker.command("watch --json").stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(watch.stdout.take().unwrap()).lines().next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_erased("watch", first.unwrap().unwrap());
}

/// Follows every link, and reveals every payload.
fn check_pages(server: &Server) {
    let (mut open, mut seen) = (vec!["overview".to_owned(), "search?id=other".to_owned()], BTreeSet::new());
    while let Some(path) = open.pop() {
        let page = server.request(if path.starts_with("look") { "POST" } else { "GET" }, &path);
        assert_erased(&path, &page);
        let links = page
            .split("href=\"")
            .skip(1)
            .map(|rest| rest.split(['"', '#']).next().unwrap().replace("&amp;", "&"));
        let reveal = path.strip_prefix("letter?").map(|query| format!("look?{query}"));
        open.extend(links.chain(reveal).filter(|link| seen.insert(link.clone())));
    }
    for page in ["letters?archived", "look?", "queue?", "keys?", "message?", "audit", "move?"] {
        assert!(seen.iter().any(|path| path.starts_with(page)), "{page} is not in {seen:?}");
    }
}

/// Reads what no command prints, such as results and old worker reports.
async fn check_store(store: &dyn DedupStore) {
    let queues = "consumer:orders jobs:mail receipts einmal:archive einmal:audit einmal:history einmal:reports \
        einmal:redriven einmal:redrives:consumer:orders einmal:paused:idle";
    for name in queues.split(' ') {
        for list in [ListKind::Waiting, ListKind::Dead] {
            let page = store.queue().unwrap().list(&QueueName::new(name).unwrap(), list, None, 500).await;
            page.unwrap().entries.iter().for_each(|row| assert_erased(name, &row.body));
        }
    }
    for (key, _) in
        store.list_records(RecordQuery { limit: 1000, ..RecordQuery::default() }).await.unwrap().records
    {
        if let Phase::Completed(outcome) = store.get(&key).await.unwrap().unwrap().phase {
            assert_erased("a result", outcome.result.bytes().cloned().unwrap_or_default());
        }
    }
}

fn erase_everywhere(kind: StoreKind) {
    let Some(deployment) = Deployment::new(kind) else { return };
    let (mut worker, store) = start(&deployment);
    let server = Server::start(&deployment, &["--show-payloads"], Some(TOKEN));
    // The log of redrives cuts this error in the middle of the address.
    let (long, large) =
        (format!("{} {ADDRESS}", "x".repeat(165)), format!("{ADDRESS} {}", "x".repeat(20_000)));
    let failing = [
        ("escaped", "", r#"{"to":"LoveLace\u0040example.com"}"#),
        ("keyed", ADDRESS, "Ada Lovelace"),
        ("archived", ADDRESS, "Countess Lovelace"),
        ("redriven", "", long.as_str()),
        ("other", "", "grace@example.com"),
    ];
    failing.iter().for_each(|(id, key, payload)| worker.deliver_record(id, key, payload));
    worker.deliver_record("", "", ADDRESS);
    worker.deliver_record(ADDRESS, "", "nobody");
    worker.fix();
    worker.deliver_record("large", "", &large);
    worker.expect_exit(0, "archive --id archived --yes");
    worker.expect_exit(0, &format!("redrive --id redriven --id {ADDRESS} --yes --why {ADDRESS}"));
    worker.expect_exit(0, &format!("pause idle --without-workers --yes --why {ADDRESS}"));
    let stop = CancellationToken::new();
    let job_worker = worker.runtime.block_on(async {
        // Existing audit logs can have such entries.
        let what = format!("1 dead letter with search text {ADDRESS:?}");
        let operator = Operator::new(Arc::clone(&store));
        operator.record(&Actor::new("bob", ""), "delete", what, None).await.unwrap();
        operator.record(&Actor::new("bob", ""), "refund", "order 7".to_owned(), None).await.unwrap();
        let producer = Producer::new(Arc::clone(&store), ["receipts"]).unwrap();
        let receipt = || Message::to("receipts");
        producer.send("r-1", receipt().in_order_of(ADDRESS)).await.unwrap();
        producer.send("r-2", receipt().payload(ADDRESS).after(HOUR)).await.unwrap();
        producer.send("r-3", receipt().payload("grace")).await.unwrap();
        let jobs = Jobs::builder(Arc::clone(&store), "mail").build().unwrap();
        let scheduled = [Job::new(ADDRESS, "").after(HOUR), Job::new("j-1", ADDRESS).after(HOUR)];
        jobs.enqueue_all(scheduled.into_iter().chain(["j-2", "j-3"].map(|id| Job::new(id, ""))))
            .await
            .unwrap();
        let handler = async |_: Context| Err::<(), _>(Failure::retry(ADDRESS));
        jobs.worker()
            .durable_retries(None)
            .circuit_breaker(CircuitBreaker::default().failures(2))
            .handle(handler)
            .unwrap()
    });
    let stopped = stop.clone();
    let job_worker = worker.runtime.spawn(async move { drop(job_worker.run(stopped).await) });
    until("the breaker to open", || worker.json(0, "stats")["workers"].to_string().contains(ADDRESS));
    assert!(server.request("GET", "letters").contains("Lovelace"));

    let audit = worker.json(0, "audit");
    assert_contains(&worker.expect_exit(2, &format!("erase {ADDRESS}")), &["keyed", "pass --yes"]);
    assert_eq!(worker.json(0, &format!("erase {ADDRESS} --dry-run"))["dead_letters"], 4);
    assert_eq!(worker.json(0, "audit"), audit);
    let first = worker.expect_exit(3, &format!("erase {ADDRESS} --yes --why {ADDRESS}"));
    assert_contains(&first, &["--cancel-pending", "j-1", "restart"]);
    assert_erased("erase", first);
    stop.cancel();
    worker.runtime.block_on(job_worker).unwrap();
    let second = worker.json(erased_exit(kind), &format!("erase {ADDRESS} --cancel-pending --yes"));
    assert_eq!([&second["cancelled"], &second["remaining"]], [4, 0]);
    worker.expect_exit(1, &format!("erase {ADDRESS} --yes"));

    let audit = worker.json(0, "audit");
    assert_eq!(
        column(&audit, "/action"),
        ["erase", "erase", "refund", "delete", "pause", "redrive", "archive"]
    );
    worker.runtime.block_on(check_store(&*store));
    // The commands and pages are the same on every store.
    if kind == StoreKind::Sled {
        check_commands(&worker, &failing.map(|(id, ..)| id));
        check_pages(&server);
    }

    // Duplicates still don't run, and everything else is as it was.
    failing.iter().for_each(|(id, key, payload)| worker.deliver_record(id, key, payload));
    worker.deliver_record("large", "", &large);
    assert_eq!(worker.effects(), ["large", ADDRESS, "redriven"]);
    assert_eq!(column(&worker.json(0, "dead-letters --list"), "/error"), ["cannot bill grace@example.com"]);
    assert_eq!(column(&worker.json(0, "queue list receipts"), "/state"), ["waiting"]);
    assert_eq!(worker.json(0, "redrive status")[0]["done"], 2);
    assert_eq!(worker.json(0, "resume idle --yes")["changed"], true);
}

#[test]
fn no_command_or_page_shows_erased_data() {
    erase_everywhere(StoreKind::Sled);
}

#[test]
fn erasure_works_on_fjall() {
    erase_everywhere(StoreKind::Fjall);
}

#[test]
fn erasure_works_on_postgres() {
    erase_everywhere(StoreKind::Postgres);
}

#[test]
fn erasure_works_on_redis() {
    erase_everywhere(StoreKind::Redis);
}

#[test]
fn show_and_export_have_no_erased_data() {
    let mut worker = TestWorker::empty();
    let store = SledStore::open(SledConfig::new(&worker.address).unwrap());
    let store = worker.runtime.block_on(store).unwrap();
    worker.runtime.block_on(complete(store.clone(), "orders", "b", ADDRESS));
    worker.sled = Some(store.clone());
    worker.start_with(store, async |_: Context| Err::<(), _>(Failure::reject(ADDRESS)));
    worker.deliver("a");
    worker.stop();
    let outputs = || {
        ["show @ orders a", "export @"].map(|line| {
            let output = worker.command(&line.replace('@', &worker.address)).output().unwrap();
            assert!(output.status.success(), "{line}");
            (line, String::from_utf8_lossy(&output.stdout).into_owned())
        })
    };
    outputs().iter().for_each(|(_, shown)| assert_contains(shown, &[ADDRESS]));
    worker.expect_exit(0, &format!("erase {ADDRESS} --yes"));
    outputs().iter().for_each(|(line, shown)| assert_erased(line, shown));
}

async fn complete(store: impl DedupStore, scope: &str, id: &str, result: &str) -> DedupKey {
    let key = DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap());
    let request = ClaimRequest {
        key: key.clone(),
        token: Token::random(),
        fingerprint: None,
        rules: Policy::default().rules(),
        started: true,
        group: None,
    };
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else { panic!("{key} is taken") };
    let _ = store.complete(&claim, Some(result.to_owned().into())).await.unwrap();
    key
}

#[tokio::test]
async fn name_does_not_erase_a_consumer_of_the_same_name() {
    let store = MemoryStore::default();
    for scope in ["billing", "billing-v2", "jobs:mail", "outbox:billing", "webhook:stripe/billing"] {
        complete(store.clone(), scope, "other", "").await;
    }
    for scope in ["http:billing", "v1/jobs", ADDRESS] {
        complete(store.clone(), scope, "own", "").await;
    }
    let erasure = Erasure::default().text("Billing").text("Jobs").text(ADDRESS);
    let report = Operator::new(store).preview_erasure(&erasure).await.unwrap();
    assert!(
        report.forgotten == 3 && report.examples.iter().all(|one| one.name.contains("own")),
        "{report:?}"
    );
}

#[test]
fn name_does_not_erase_the_dead_letters_of_a_topic() {
    TestWorker::with_dead_letters(&["a"]).expect_exit(1, "erase Orders --yes");
}

#[tokio::test]
async fn customer_number_does_not_match_a_part_of_a_uuid() {
    let (store, uuid) = (MemoryStore::default(), "20481234-9f3c-4711-a2b0-5d1e7c90ab12");
    for id in [uuid, "order-4711-b"] {
        complete(store.clone(), "orders", id, "").await;
    }
    let operator = Operator::new(store);
    for (text, expected) in [("4711", 1), ("20481234", 0), (uuid, 1)] {
        let report = operator.preview_erasure(&Erasure::default().text(text)).await.unwrap();
        assert_eq!(report.forgotten, expected, "{text}");
    }
}

#[test]
fn long_error_of_another_customer_is_not_taken_for_a_truncated_one() {
    let worker = TestWorker::with_dead_letters(&[&format!("{} customer-47", "x".repeat(150))]);
    worker.expect_exit(1, "erase customer-4711 --yes");
    assert_contains(&worker.expect_exit(0, "dead-letters --list --json"), &["customer-47"]);
}

#[test]
fn search_text_is_not_copied_to_the_audit_log() {
    let worker = TestWorker::with_dead_letters(&[ADDRESS, "Ada Lovelace"]);
    for text in [ADDRESS, "lovelace"] {
        worker.expect_exit(0, &format!("archive --error {text} --yes"));
        worker.expect_exit(0, &format!("delete --error {text} --yes"));
    }
    assert_erased("audit", worker.json(0, "audit").to_string());
}

#[test]
fn forget_removes_the_error_of_a_redriven_message() {
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let (mut worker, store) = start(&deployment);
    worker.deliver_record("a", "", "Ada Lovelace");
    worker.deliver_record("expired", "", "Ada Lovelace");
    worker.deliver_record("b", "", "Grace Hopper");
    worker.fix();
    worker.expect_exit(0, "redrive --id a --yes");
    worker.expect_exit(0, "redrive --id expired --yes");
    worker.expect_exit(0, "redrive --yes");
    let expired = serde_json::from_value(json!({ "scope": "orders", "id": "expired" })).unwrap();
    worker.runtime.block_on(store.forget(&expired)).unwrap();
    worker.expect_exit(0, "forget orders a --yes");
    worker.expect_exit(1, "forget orders expired --yes");
    for (code, line) in [(1, "get a"), (1, "get orders expired"), (0, "audit"), (0, "redrive status")] {
        assert_erased(line, worker.expect_exit(code, line));
    }
    assert_contains(&worker.expect_exit(0, "get b"), &["rejected: cannot bill Grace Hopper"]);
}

#[test]
fn payloads_and_record_keys_are_found_in_ordinary_spellings() {
    let utf16: Vec<_> = "to Jörg Ott".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let payloads: [&[u8]; 10] = [
        "JÖRG OTT".as_bytes(),
        br#"{"to":"Dear\nJ\u00F6rg Ott"}"#,
        br#"{"Message":"{\"to\":\"J\\u00f6rg Ott\"}"}"#,
        b"to=J%C3%B6rg+Ott&x=100%",
        b"<to>J&#246;rg&#x20;Ott</to>",
        b"J\xf6rg Ott",
        &utf16,
        br#"{"data_base64":"dG8gSsO2cmcgT3R0"}"#,
        // Protobuf, in which the next field's tag looks like a letter.
        b"\x0a\x09J\xc3\xb6rg OttH\x01",
        br#"no user "J\u{f6}rg Ott""#,
    ];
    let mut worker = TestWorker::with_dead_letters(&[]);
    for (number, payload) in payloads.iter().enumerate() {
        worker.deliver_record(&format!("p-{number}"), "", payload);
    }
    let keys: [&[u8]; 4] = [b"42", b"\"42\"", &42u64.to_be_bytes(), b"421"];
    for (number, key) in keys.iter().enumerate() {
        worker.deliver_record(&format!("k-{number}"), key, "42");
    }
    worker.deliver_record(
        "longer",
        "",
        "Jörg Otto, nevada@example.com, lady.ada@example.com, ada@example.com.au",
    );
    worker.deliver_record("gzip", "", b"\x1f\x8b\x08\0");
    let with_name = |code, line| expect_exit(code, worker.command(line).arg("Jörg Ott"));
    assert_contains(&with_name(0, "archive --yes --payload-contains"), &["Archived 11 "]);
    assert_eq!(
        column(&worker.json(0, "dead-letters --list --record-key 42"), "/key/id"),
        ["k-0", "k-1", "k-2"]
    );
    assert_eq!(worker.json(0, "dead-letters --record-key 0x000000000000002A")[0]["count"], 1);
    assert!(!worker.expect_exit(0, "audit").contains("Ott"));
    worker.expect_exit(2, "redrive --record-key 42 stop --yes");

    assert_contains(&worker.expect_exit(2, "erase a --yes"), &["3 characters"]);
    assert_contains(&worker.expect_exit(1, "erase ada@example.com --yes"), &["--within-words", "compressed"]);
    assert_contains(&with_name(3, "erase --yes --record-key 42"), &["Erased:"]);
    assert_eq!(column(&worker.json(0, "dead-letters --list"), "/key/id"), ["k-3", "gzip"]);
    assert_eq!(column(&worker.json(0, "dead-letters --list --archived"), "/key/id"), ["longer"]);
    let report = worker.json(3, "erase ada@example.com --within-words --yes");
    assert_eq!([&report["dead_letters"], &report["remaining"]], [1, 0]);
}

#[test]
fn longer_names_stay_and_are_listed_so_that_each_can_be_erased() {
    let mut worker = TestWorker::with_dead_letters(&[]);
    for (id, payload) in [
        ("first", "Hans-Jörg Müller"),
        ("last", "Jörg Müller-Lang"),
        ("irish", "o'ada@example.com"),
        ("invoice", "invoice_ada@example.com.pdf"),
        ("file", "/ada@example.com.pdf"),
        ("html", "J&ouml;rg&nbsp;M&Uuml;ller"),
        ("dash", "Jörg Müller - Berlin"),
        ("literal", "b'ada@example.com'"),
    ] {
        worker.deliver_record(id, "", payload);
    }
    worker.stop();
    let shown = expect_exit(0, worker.command("erase --yes ada@example.com").arg("Jörg Müller"));
    assert_contains(
        &shown,
        &["4 dead letters are deleted", "dead letter \"invoice\" of", "dead letter \"last\" of"],
    );
    assert_contains(
        &worker.expect_exit(0, "erase invoice_ada@example.com --yes"),
        &["1 dead letter is deleted"],
    );
    assert_eq!(column(&worker.json(0, "dead-letters --list"), "/key/id"), ["first", "last", "irish"]);
}
