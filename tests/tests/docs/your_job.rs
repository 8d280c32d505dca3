//! Checks the page of questions: its lines of code compile, and its defaults are those of the code.

use std::time::Duration;

use einmal_app::{Context, DurableRetries, Kafka, Policy, RateLimit};

use crate::{read, root};

/// Has every line of the page that is only code.
#[expect(dead_code, reason = "it only has to compile")]
#[rustfmt::skip]
fn lines(kafka: &Kafka, context: &Context, launch_micros: u64) -> anyhow::Result<()> {
    let policy = Policy::builder();
    let policy = policy.time_limit(Duration::from_mins(20));
    let policy = policy.max_age(Duration::from_hours(30 * 24));
    let consumer = kafka.subscribe("orders", "shipping").policy(policy.build()?);
    let consumer = consumer.order_by_key();
    let consumer = consumer.order_by_key().durable_retries(DurableRetries::default().dead_letter_holds_key(false));
    let consumer = consumer.rate_limit(RateLimit::per_second(10));
    let is_old = context.delivery().sent_at().is_some_and(|at| at.as_micros() < launch_micros);
    drop((consumer, is_old));
    Ok(())
}

fn questions() -> Vec<String> {
    read(&root().join("docs/your-job.md")).split("\n## ").skip(1).map(str::to_owned).collect()
}

/// Returns the bold words of each question, which are its defaults.
pub(crate) fn defaults() -> Vec<Vec<String>> {
    let bold = |text: &String| text.split("**").skip(1).step_by(2).map(str::to_owned).collect();
    questions().iter().map(bold).collect()
}

#[test]
fn each_question_has_a_link_and_code_that_compiles() {
    for question in questions() {
        let code = question.lines().filter_map(|line| line.strip_prefix('`')?.strip_suffix('`'));
        let code = Vec::from_iter(code);
        assert!(!code.is_empty() && question.contains("]("), "{question}");
        for line in code {
            assert!(include_str!("your_job.rs").contains(line), "`lines` lacks {line}");
        }
    }
}
