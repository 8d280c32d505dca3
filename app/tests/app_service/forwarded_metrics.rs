//! The feature `metrics-0_25`. Recorders are global, so each test runs itself again in a child process.

use std::fmt::Display;
use std::process::Command;
use std::sync::{Arc, Mutex};

use einmal_app::{Job, Jobs, MemoryStore, RunningService, Service, handler};
use einmal_test_support::logs::Logs;
use metrics_0_25::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::common::{get, jobs_with, listener, until};

const IS_CHILD: &str = "TEST_FORWARDED_METRICS";

/// Returns true in the parent, after the test `name` has passed in a child process.
fn passed_in_child(name: &str) -> bool {
    if std::env::var_os(IS_CHILD).is_some() {
        return false;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", &format!("forwarded_metrics::{name}")]).env(IS_CHILD, "1");
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    true
}

/// A recorder for `metrics` 0.25 that stores each call as a line.
#[derive(Clone, Default)]
pub(crate) struct Exporter(Arc<Mutex<Vec<String>>>);

impl Exporter {
    pub(crate) fn install() -> Self {
        let exporter = Self::default();
        assert!(metrics_0_25::set_global_recorder(exporter.clone()).is_ok());
        exporter
    }

    fn push(&self, line: String) {
        self.0.lock().unwrap().push(line);
    }

    pub(crate) fn has(&self, start: &str) -> bool {
        self.0.lock().unwrap().iter().any(|line| line.starts_with(start))
    }

    fn describe(&self, kind: &str, name: &KeyName, unit: Option<Unit>, text: &str) {
        self.push(format!("{kind} {} {unit:?} {text}", name.as_str()));
    }

    fn series(&self, key: &Key, metadata: &Metadata<'_>) -> Arc<Series> {
        let labels: Vec<_> = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        let name = format!("{}[{}]", key.name(), labels.join(","));
        self.push(format!("{name} from {} at {:?}", metadata.target(), metadata.level()));
        Arc::new(Series { name, exporter: self.clone() })
    }
}

impl Recorder for Exporter {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.describe("counter", &name, unit, &text);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.describe("gauge", &name, unit, &text);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.describe("histogram", &name, unit, &text);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        Counter::from(self.series(key, metadata))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        Gauge::from(self.series(key, metadata))
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        Histogram::from(self.series(key, metadata))
    }
}

struct Series {
    name: String,
    exporter: Exporter,
}

impl Series {
    fn push(&self, call: &str, value: impl Display) {
        self.exporter.push(format!("{} {call} {value}", self.name));
    }
}

impl CounterFn for Series {
    fn increment(&self, value: u64) {
        self.push("count", value);
    }

    fn absolute(&self, value: u64) {
        self.push("absolute", value);
    }
}

impl GaugeFn for Series {
    fn increment(&self, value: f64) {
        self.push("increment", value);
    }

    fn decrement(&self, value: f64) {
        self.push("decrement", value);
    }

    fn set(&self, value: f64) {
        self.push("set", value);
    }
}

impl HistogramFn for Series {
    fn record(&self, value: f64) {
        self.push("record", value);
    }
}

/// Starts a service that runs the returned queue, which is empty.
async fn start(change: impl FnOnce(Service<MemoryStore>) -> Service<MemoryStore>) -> (Jobs, RunningService) {
    let store = MemoryStore::default();
    let jobs = jobs_with(&store, &[]).await;
    let service = Service::builder(store).consume(jobs.clone(), handler(|| async {}));
    let (_, running) = change(service).start().await.unwrap();
    (jobs, running)
}

async fn run_job(jobs: &Jobs, has_run: impl FnMut() -> bool) {
    jobs.enqueue(Job::new("a", "1")).await.unwrap();
    until("the job's metrics", has_run).await;
}

async fn assert_job_is_exported(jobs: &Jobs, exporter: &Exporter) {
    run_job(jobs, || exporter.has("einmal_handler_seconds[scope=jobs:work] record")).await;
    assert!(exporter.has("einmal_runs_total[scope=jobs:work] count 1"));
    assert!(exporter.has("counter einmal_runs_total None Handler runs started"));
    assert!(exporter.has("gauge einmal_in_flight None Deliveries"));
    assert!(exporter.has("histogram einmal_handler_seconds None Duration"));
}

#[tokio::test]
async fn recorder_installed_before_the_start_gets_series_and_descriptions() {
    if passed_in_child("recorder_installed_before_the_start_gets_series_and_descriptions") {
        return;
    }
    let exporter = Exporter::install();
    let (jobs, _running) = start(|service| service).await;
    assert_job_is_exported(&jobs, &exporter).await;
}

#[tokio::test]
async fn recorder_installed_after_the_start_gets_series_and_descriptions() {
    if passed_in_child("recorder_installed_after_the_start_gets_series_and_descriptions") {
        return;
    }
    let (jobs, _running) = start(|service| service).await;
    // The first series sends the descriptions to a recorder that discards them.
    metrics::counter!("early_total").increment(1);
    assert_job_is_exported(&jobs, &Exporter::install()).await;
}

#[tokio::test]
async fn every_operation_is_forwarded_with_its_labels_unit_and_level() {
    if passed_in_child("every_operation_is_forwarded_with_its_labels_unit_and_level") {
        return;
    }
    let exporter = Exporter::install();
    let _service = start(|service| service).await;
    metrics::describe_histogram!("size", metrics::Unit::Bytes, "A size");
    metrics::histogram!(target: "library", level: metrics::Level::DEBUG, "size").record(0.5);
    let counter = metrics::counter!("calls", "a" => "1", "b" => "2");
    counter.increment(2);
    counter.absolute(3);
    let gauge = metrics::gauge!("depth");
    gauge.set(4.0);
    gauge.increment(5.0);
    gauge.decrement(6.0);
    for line in [
        "histogram size Some(Bytes) A size",
        "size[] from library at Level(Debug)",
        "size[] record 0.5",
        "calls[a=1,b=2] count 2",
        "calls[a=1,b=2] absolute 3",
        "depth[] set 4",
        "depth[] increment 5",
        "depth[] decrement 6",
    ] {
        assert!(exporter.has(line), "{line}");
    }
}

#[tokio::test]
async fn existing_recorder_for_0_24_keeps_the_metrics() {
    if passed_in_child("existing_recorder_for_0_24_keeps_the_metrics") {
        return;
    }
    let exporter = Exporter::install();
    let logs = Logs::global(tracing::Level::INFO);
    let own = PrometheusBuilder::new().install_recorder().unwrap();
    let (jobs, _running) = start(|service| service).await;
    let (ops, address) = listener();
    let _serving = start(|service| service.serve_ops(ops)).await;
    run_job(&jobs, || own.render().contains("einmal_runs_total{")).await;
    assert_eq!(get(address, "/metrics").await.0, 404);
    assert!(!exporter.has("einmal_"));
    assert_eq!(logs.count(&["not forwarded to `metrics` 0.25"]), 1, "{}", logs.text());
}

#[tokio::test]
async fn service_that_serves_metrics_forwards_none() {
    if passed_in_child("service_that_serves_metrics_forwards_none") {
        return;
    }
    let exporter = Exporter::install();
    let (ops, address) = listener();
    let _serving = start(|service| service.serve_ops(ops)).await;
    let _later = start(|service| service).await;
    metrics::counter!("calls_total").increment(1);
    assert!(get(address, "/metrics").await.1.contains("calls_total 1"));
    assert!(!exporter.has("calls_total"));
}

#[tokio::test]
async fn later_service_serves_metrics_while_forwarding_continues() {
    if passed_in_child("later_service_serves_metrics_while_forwarding_continues") {
        return;
    }
    let exporter = Exporter::install();
    let (jobs, _running) = start(|service| service).await;
    let (ops, address) = listener();
    let _serving = start(|service| service.serve_ops(ops)).await;
    assert_job_is_exported(&jobs, &exporter).await;
    let (_, page) = get(address, "/metrics").await;
    for text in ["# HELP einmal_runs_total", "einmal_runs_total{", "einmal_handler_seconds_bucket{"] {
        assert!(page.contains(text), "{text}: {page}");
    }
}
