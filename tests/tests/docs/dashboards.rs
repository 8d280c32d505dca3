//! Checks that the Grafana dashboard and the alerts query only metrics and labels that the crates export, and runs
//! the tests of the alert rules.
//!
//! Prometheus returns no data and no error for an unknown name, so this test reads the exported names from the source
//! code.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::{read, root};

/// The label names of each exported series.
type ExportedSeries = BTreeMap<String, BTreeSet<String>>;

/// The places where the source code lists the values of a label. The columns are the metric, the label, the file, the
/// text before the list, and the text after the list.
const VALUES: [[&str; 5]; 7] = [
    ["einmal_stored", "reason", "core/src/operator/queues/waits.rs", "const LABELS", "\n    ];"],
    [
        "einmal_stored_oldest_seconds",
        "reason",
        "core/src/operator/queues/waits.rs",
        "const LABELS",
        "\n    ];",
    ],
    ["einmal_health_issue", "severity", "core/src/health.rs", "const fn label", "\n    }"],
    ["einmal_answered_total", "answer", "core/src/worker/state/counters.rs", "const ALL", "];"],
    [
        "einmal_http_webhooks_refused_total",
        "reason",
        "http/src/webhook/receiver/refusals.rs",
        "const fn reason",
        "\n    }",
    ],
    [
        "einmal_http_webhooks_lost_total",
        "answer",
        "http/src/webhook/receiver.rs",
        "fn refusal_problem",
        "\n}",
    ],
    ["einmal_amqp_acks_total", "result", "amqp/src/client/channel.rs", "names::ACKS", "\n    }"],
];

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c| !is_word(c)).filter(|word| !word.is_empty())
}

fn between<'a>(text: &'a str, from: &'a str, to: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(from).skip(1).filter_map(move |rest| rest.split(to).next())
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('"').skip(1).step_by(2)
}

fn sources(path: &Path) -> Vec<String> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| sources(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "rs") => vec![read(path)],
        Err(_) => Vec::new(),
    }
}

/// Returns the labels that `source` attaches to the metric whose name is `names::{constant}`.
fn labels(source: &str, constant: &str) -> Vec<String> {
    let (name, mut labels) = (format!("names::{constant}"), Vec::new());
    for (index, _) in source.match_indices(&name) {
        let (before, after) = (&source[..index], &source[index + name.len()..]);
        let Some(callee) = before.strip_suffix('(').filter(|_| !after.starts_with(is_word)) else { continue };
        let call = match callee.rsplit(char::is_whitespace).next().unwrap() {
            callee if callee.ends_with("Metric::new") => {
                labels.push("scope".to_owned());
                after.lines().next()
            }
            callee if callee.ends_with('!') => after.split(';').next(),
            closure => {
                source.split_once(&format!("let {closure} = |")).and_then(|(_, body)| body.lines().next())
            }
        };
        // A label name is a string literal that is followed by a value.
        let parts: Vec<_> = call.unwrap_or_default().split('"').skip(1).collect();
        labels.extend(parts.chunks(2).filter_map(|pair| match pair {
            [label, next] if next.starts_with(" =>") || next.starts_with(", ") && !next.ends_with(", ") => {
                Some((*label).to_owned())
            }
            _ => None,
        }));
    }
    labels
}

fn exported() -> ExportedSeries {
    let mut exported = ExportedSeries::new();
    for folder in ["core", "kafka", "amqp", "http", "redis"].map(|name| root().join(name).join("src")) {
        let (names, sources) = (read(&folder.join("names.rs")), sources(&folder));
        for item in names.split_inclusive("\";") {
            let Some((docs, definition)) = item.split_once("pub const ") else { continue };
            let (constant, name) = (words(definition).next().unwrap(), quoted(definition).next().unwrap());
            let mut all: BTreeSet<_> = sources.iter().flat_map(|source| labels(source, constant)).collect();
            // Prometheus adds these labels to every series.
            all.extend(["instance", "job"].map(String::from));
            if docs.contains("/// Histogram") {
                exported.extend(["sum", "count"].map(|part| (format!("{name}_{part}"), all.clone())));
                all.insert("le".to_owned());
                exported.insert(format!("{name}_bucket"), all);
            } else {
                exported.insert(name.to_owned(), all);
            }
        }
    }
    exported
}

fn has_value(metric: &str, label: &str, value: &str) -> bool {
    let mut locations = VALUES
        .into_iter()
        .filter(|[known_metric, known_label, ..]| (*known_metric, *known_label) == (metric, label));
    locations.any(|[_, _, file, from, to]| {
        between(&read(&root().join(file)), from, to)
            .flat_map(quoted)
            .any(|known| known == value && known != label)
    })
}

/// Returns the problems in a PromQL query. `displayed_labels` are the labels in its legend or alert text.
fn problems(exported: &ExportedSeries, query: &str, displayed_labels: &[&str]) -> Vec<String> {
    let (mut problems, mut metrics, mut grouping_labels) = (Vec::new(), Vec::new(), Vec::new());
    let mut rest = query;
    while let Some(index) = rest.find(is_word) {
        let (word, after) =
            rest[index..].split_at(rest[index..].find(|c| !is_word(c)).unwrap_or(rest.len() - index));
        let is_variable = rest[..index].ends_with('$');
        rest = after.trim_start();
        if ["by", "on"].contains(&word) {
            let (list, after) = rest.split_once(')').unwrap();
            grouping_labels.extend(words(list));
            rest = after;
        } else if !(is_variable
            || rest.starts_with('(')
            || word.starts_with(char::is_numeric)
            || ["and", "or", "unless", "offset", "sum", "min", "max"].contains(&word))
        {
            let (selector, after) =
                rest.strip_prefix('{').map_or(("", rest), |all| all.split_once('}').unwrap());
            rest = after;
            let mut selector_labels = Vec::new();
            for matcher in selector.split_terminator(',') {
                let (label, values) = (words(matcher).next().unwrap(), quoted(matcher).next().unwrap());
                let is_known = |value: &&str| *value == format!("${label}") || has_value(word, label, value);
                let unknown = values.split('|').filter(|value| !is_known(value));
                problems.extend(unknown.map(|value| format!("{word} has no {label} {value:?} (see VALUES)")));
                selector_labels.push(label);
            }
            metrics.push((word, selector_labels));
        }
    }
    for (metric, selector_labels) in &metrics {
        let Some(labels) = exported.get(*metric) else {
            problems.push(format!("there is no {metric}"));
            continue;
        };
        let unknown = selector_labels
            .iter()
            .chain(&grouping_labels)
            .chain(displayed_labels)
            .filter(|label| !labels.contains(**label));
        problems.extend(unknown.map(|label| format!("{metric} has no label {label}")));
    }
    let is_aggregated = words(query).any(|word| ["sum", "min", "max"].contains(&word));
    let lost = displayed_labels.iter().filter(|label| is_aggregated && !grouping_labels.contains(label));
    problems.extend(lost.map(|label| format!("{label} is aggregated away in {query}")));
    problems.extend(metrics.is_empty().then(|| format!("no metric is in {query:?}")));
    problems
}

fn dashboard_problems(exported: &ExportedSeries, text: &str) -> Vec<String> {
    let dashboard: Value = serde_json::from_str(text).unwrap();
    let text_at = |value: &Value, path| value.pointer(path).and_then(Value::as_str).unwrap().to_owned();
    let panels = dashboard.get("panels").and_then(Value::as_array).unwrap();
    let targets: Vec<_> =
        panels.iter().filter_map(|panel| panel.get("targets")?.as_array()).flatten().collect();
    assert_eq!(targets.len(), text.matches("\"expr\"").count(), "some queries were not found");
    let mut all = Vec::new();
    for target in targets {
        let legend = text_at(target, "/legendFormat");
        all.extend(problems(
            exported,
            &text_at(target, "/expr"),
            &between(&legend, "{{", "}}").collect::<Vec<_>>(),
        ));
    }
    let scopes = text_at(&dashboard, "/templating/list/1/query");
    for metric in quoted(&scopes).flat_map(words) {
        all.extend(problems(exported, metric, &[words(&scopes).last().unwrap()]));
    }
    all
}

fn alert_problems(exported: &ExportedSeries, text: &str) -> Vec<String> {
    let rule_problems = |rule: &str| {
        let mut lines = rule.split_once("expr:").unwrap().1.lines();
        let first = lines.next().into_iter();
        let query: String = first.chain(lines.take_while(|line| line.starts_with("          "))).collect();
        assert!(rule.contains("summary:"), "{rule}");
        problems(exported, &query, &between(rule, "$labels.", " ").collect::<Vec<_>>())
    };
    text.split("- alert:").skip(1).flat_map(rule_problems).collect()
}

fn read_dashboard_and_alerts() -> [String; 2] {
    ["grafana.json", "alerts.yml"].map(|name| read(&root().join("dashboards").join(name)))
}

#[test]
fn dashboard_and_alerts_query_only_exported_metrics() {
    let (exported, [dashboard, alerts]) = (exported(), read_dashboard_and_alerts());
    let problems = [dashboard_problems(&exported, &dashboard), alert_problems(&exported, &alerts)].concat();
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn check_detects_misspelled_metrics_labels_and_values() {
    let (exported, [dashboard, alerts]) = (exported(), read_dashboard_and_alerts());
    for (right, wrong) in [
        ("einmal_late_total", "einmal_late"),
        ("einmal_waiting", "enimal_waiting"),
        ("einmal_handler_seconds_sum", "einmal_handler_seconds"),
        ("|einmal_http_requests_total", "|einmal_http_request_total"),
        ("{scope=~", "{scopes=~"),
        ("$scope", "$scopes"),
        ("einmal_live_keys", r#"einmal_live_keys{scope=~\"$scope\"}"#),
        ("blame", "kind"),
        ("{{refusal}}", "{{reason}}"),
        ("by (would)", "by (scope)"),
        (r#"\"lost\""#, r#"\"error\""#),
    ] {
        assert!(!dashboard_problems(&exported, &dashboard.replace(right, wrong)).is_empty(), "{wrong}");
    }
    for (right, wrong) in [
        ("_lost_total[1d]", "_lost[1d]"),
        ("on (instance, scope)", "on (instance, queue)"),
        ("|not_yet", "|not_now"),
        ("$labels.answer", "$labels.reason"),
    ] {
        assert!(!alert_problems(&exported, &alerts.replace(right, wrong)).is_empty(), "{wrong}");
    }
}

#[test]
fn every_alert_rule_has_a_passing_promtool_test() {
    let ([_, alerts], path) = (read_dashboard_and_alerts(), root().join("dashboards/alerts.test.yml"));
    let cases = read(&path);
    let tested: BTreeSet<_> = between(&cases, "alertname=\"", "\"").collect();
    assert_eq!(tested, between(&alerts, "- alert: ", "\n").collect());
    let Some(promtool) = einmal_services::which("promtool") else {
        return einmal_services::skip("docs", "promtool", ": run `cargo xtask setup`");
    };
    let output = Command::new(promtool).args(["test", "rules"]).arg(path).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
