//! `client_from_env`. Each test runs in a child process, whose endpoint and proxy are gateways on loopback.

use std::process::Command;

use einmal::Policy;
use einmal_services::sqs::environment;
use einmal_sqs::{SqsConfig, check, client_from_env};

use crate::gateway::Gateway;
use crate::new_queue;

const CHILD_QUEUE: &str = "EINMAL_TEST_QUEUE";

/// Checks a queue in a child process. Returns its output, and whether the endpoint and the proxy got requests.
async fn check_in_child(configure: impl FnOnce(&mut Command) -> &mut Command) -> Option<(String, [bool; 2])> {
    if let Ok(queue) = std::env::var(CHILD_QUEUE) {
        let config = SqsConfig::builder(client_from_env().await, queue).build().unwrap();
        println!("{:?}", check(&config, &Policy::default(), None).await);
        return None;
    }
    let queue = new_queue(false).await?;
    let (endpoint, proxy) = (Gateway::start(&queue).await, Gateway::start(&queue).await);
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]);
    command.env_clear().envs(environment(&endpoint.endpoint)).env(CHILD_QUEUE, &queue.name);
    configure(command.envs(["HTTP_PROXY", "HTTPS_PROXY"].map(|name| (name, &proxy.endpoint))));
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let was_used = [endpoint, proxy].map(|gateway| !gateway.requests("").is_empty());
    Some((String::from_utf8(output.stdout).unwrap(), was_used))
}

#[tokio::test]
async fn proxy_variables_are_respected() {
    for (exceptions, expected) in [("", [false, true]), ("127.0.0.1", [true, false])] {
        let child = check_in_child(|command| command.env("NO_PROXY", exceptions));
        let Some((output, was_used)) = child.await else { return };
        assert_eq!(was_used, expected, "{output}");
    }
}

/// The home folder has no cached token, so the SDK fails before it sends a request.
#[tokio::test]
async fn profile_for_single_sign_on_looks_for_its_cached_token() {
    let home = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sqs");
    let child = check_in_child(|command| {
        let command = command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.env("HOME", home).env("AWS_CONFIG_FILE", format!("{home}/sso-profile.ini"))
    });
    let Some((output, was_used)) = child.await else { return };
    assert!(output.contains("cached SSO token; run `aws sso login`") && was_used == [false; 2], "{output}");
}

#[tokio::test]
async fn credentials_of_a_role_are_fetched_without_the_proxy() {
    let credentials =
        r#"{"AccessKeyId":"x","SecretAccessKey":"x","Token":"x","Expiration":"2100-01-01T00:00:00Z"}"#;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/role", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(credentials)).into_future());
    let child = check_in_child(|command| {
        let command = command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.env_remove("NO_PROXY").env("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)
    });
    let Some((output, was_used)) = child.await else { return };
    assert!(output.contains("exists") && was_used == [false, true], "{output}");
}
