//! The validation of settings, and the read-only checks of a queue.

use einmal::Policy;
use einmal::check::{Finding, Severity};
use einmal_services::proxy::Proxy;
use einmal_services::sqs::client;
use einmal_sqs::aws_sdk_sqs::{Client, config::Region, config::timeout::TimeoutConfig};
use einmal_sqs::{DeadLetterQueue, SqsConfig, SqsDeadLetters, SqsDestination, check};

use crate::gateway::{Fault, Gateway};
use crate::setups::{FOUR_DAYS, TWO_WEEKS};
use crate::{SECOND, config, new_queue, set_redrive_policy};

async fn problems(config: &SqsConfig) -> Vec<Finding> {
    let findings = check(config, &Policy::default(), Some(&DeadLetterQueue::Automatic)).await;
    assert_eq!(findings[0].check, "connection");
    // `setups` tests that the permissions are reported as unchecked.
    let is_usual =
        |finding: &Finding| (finding.check, finding.severity) == ("permissions", Severity::Unchecked);
    findings
        .into_iter()
        .filter(|finding| finding.severity != Severity::Passed && !is_usual(finding))
        .collect()
}

#[tokio::test]
async fn check_reports_each_unsuitable_setting_and_only_reads() {
    let Some(queue) = new_queue(false).await else { return };
    let (gateway, dead_letters) = (Gateway::start(&queue).await, queue.dead_letters().await);
    let config = config(&gateway.endpoint, &queue);
    gateway.inject("GetQueueAttributes", Fault::Attributes(&[FOUR_DAYS], &[TWO_WEEKS]));
    assert_eq!(problems(&config).await, []);
    let needed = einmal::worker::pull::deliveries_needed(&Policy::default());
    set_redrive_policy(&queue, &dead_letters, needed).await;
    assert_eq!(problems(&config).await, []);

    set_redrive_policy(&queue, &dead_letters, needed - 1).await;
    queue.set("VisibilityTimeout", "1").await;
    dead_letters.delete().await;
    let found = problems(&config).await;
    let checks = Vec::from_iter(found.iter().map(|finding| finding.check));
    assert_eq!(checks, ["delivery_limit", "visibility_timeout", "dead_letters"]);
    assert!(found.iter().all(|finding| finding.severity == Severity::Warning));

    queue.delete().await;
    let found = problems(&config).await;
    assert_eq!((found[0].check, found[0].severity), ("queue", Severity::Failed));
    assert_eq!(gateway.requests("").len(), gateway.requests("Get").len());
}

#[tokio::test]
async fn check_warns_if_messages_outlive_their_outcomes() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    // ElasticMQ has no retention. The queue's visibility timeout of zero is replaced, and causes no warning.
    let response = r#"{"Attributes": {"MessageRetentionPeriod": "1209600", "VisibilityTimeout": "0"}}"#;
    gateway.inject("GetQueueAttributes", Fault::Respond(response));
    let found = problems(&config(&gateway.endpoint, &queue)).await;
    assert_eq!((found.len(), found[0].check), (1, "retention"));
}

#[tokio::test]
async fn check_distinguishes_refusals_from_outages() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    for (status, code, severity, fix) in [
        (403, "AccessDenied", Severity::Unchecked, "sqs:GetQueueAttributes"),
        (403, "SignatureDoesNotMatch", Severity::Failed, "credentials"),
        (400, "RequestThrottled", Severity::Unreachable, "RequestThrottled"),
    ] {
        gateway.inject("GetQueueAttributes", Fault::Refuse(status, code));
        let finding = problems(&config(&gateway.endpoint, &queue)).await.remove(0);
        assert_eq!(finding.severity, severity, "{finding}");
        assert!(finding.to_string().contains(fix) && !finding.to_string().contains("secret"), "{finding}");
    }
    let proxy = Proxy::start(queue.endpoint.trim_start_matches("http://")).await.unwrap();
    proxy.down();
    let found = problems(&config(&format!("http://{}", proxy.address()), &queue)).await;
    assert_eq!(found[0].severity, Severity::Unreachable, "{found:?}");
}

#[tokio::test]
async fn invalid_settings_are_refused_by_name() {
    let Some(queue) = new_queue(false).await else { return };
    let named = |name: &str| SqsConfig::builder(client(&queue.endpoint), name);
    for name in ["", ".fifo", "a.b", "a/b", "arn:aws:sqs:eu-west-1:1:a", &"a".repeat(81)] {
        assert_eq!(named(name).build().unwrap_err().field(), "queue", "{name}");
    }
    for duration in [std::time::Duration::ZERO, 3 * SECOND / 2, 43_201 * SECOND] {
        assert_eq!(
            named("a").visibility_timeout(duration).build().unwrap_err().field(),
            "visibility_timeout"
        );
    }
    assert_eq!(named("a").wait_time(21 * SECOND).build().unwrap_err().field(), "wait_time");
    let timeouts = TimeoutConfig::builder().read_timeout(5 * SECOND).build();
    let impatient = Client::from_conf(queue.client.config().to_builder().timeout_config(timeouts).build());
    let impatient = SqsConfig::builder(impatient, "a");
    assert!(format!("{:?}", impatient.clone().build().unwrap()).contains("wait_time: 2s"));
    assert_eq!(impatient.wait_time(5 * SECOND).build().unwrap_err().field(), "wait_time");

    let config = named(&queue.url).build().unwrap();
    assert_eq!(config.queue(), queue.name);
    assert!(!format!("{config:?}").contains("dummy"));
    SqsDeadLetters::new(&config, DeadLetterQueue::Named(queue.name.clone())).unwrap_err();
}

#[tokio::test]
async fn queue_url_of_another_region_is_refused_without_a_request() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    let settings = client(&gateway.endpoint).config().to_builder().region(Region::new("eu-west-1"));
    let client = Client::from_conf(settings.build());
    let source = SqsConfig::builder(client.clone(), "source").build().unwrap();
    for (host, is_refused) in [
        ("sqs.us-east-2.amazonaws.com", true),
        ("sqs-fips.us-east-2.amazonaws.com:443", true),
        ("sqs.cn-north-1.amazonaws.com.cn", true),
        ("us-east-2.queue.amazonaws.com", true),
        ("sqs.eu-west-1.amazonaws.com", false),
        ("sqs.us-east-2.localhost", false),
    ] {
        let url = format!("https://{host}/1/orders");
        for error in [
            SqsConfig::builder(client.clone(), &url).build().err(),
            SqsDestination::queue(client.clone(), &url).build().err(),
            SqsDeadLetters::new(&source, DeadLetterQueue::Named(url)).err(),
        ] {
            let names_region = error.map(|error| error.to_string().contains("eu-west-1"));
            assert_eq!(names_region, is_refused.then_some(true), "{host}");
        }
    }
    assert!(gateway.requests("").is_empty());
}
