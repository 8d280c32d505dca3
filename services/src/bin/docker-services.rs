//! Starts containers for `cargo xtask services`, and leaves them running.
//!
//! `docker-services LABEL kafka=PORT …` publishes each service on the given loopback port. It prints a line such as
//! `kafka CONTAINER_ID` for each container that has started. Every container has the label `einmal.services=LABEL`,
//! so that it can be found and removed even if this program crashes.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use einmal_services::Service;
use einmal_services::images::{Image, KAFKA_SETTINGS};
use testcontainers::core::wait::LogWaitStrategy;
use testcontainers::core::{IntoContainerPort, WaitFor};
use testcontainers::runners::AsyncRunner;
use testcontainers::{ContainerRequest, GenericImage, ImageExt};

/// How long a container may take to become ready, excluding the time to pull its image.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        // `run` has already printed each error.
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Starts the requested services, and returns whether all of them started.
fn run() -> Result<bool> {
    let mut arguments = std::env::args().skip(1);
    let label = arguments.next().context("usage: docker-services LABEL SERVICE=PORT…")?;
    let requested = arguments.map(|argument| parse(&argument)).collect::<Result<Vec<_>>>()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut all_started = true;
        for (service, port) in requested {
            match start(&label, service, port).await {
                Ok(id) => println!("{service} {id}"),
                Err(error) => {
                    eprintln!("error: {service}: {error:#}");
                    all_started = false;
                }
            }
        }
        Ok(all_started)
    })
}

fn parse(argument: &str) -> Result<(Service, u16)> {
    let (name, port) = argument.split_once('=').with_context(|| format!("not SERVICE=PORT: {argument}"))?;
    let service = name.parse().map_err(anyhow::Error::msg)?;
    Ok((service, port.parse().with_context(|| format!("not a port: {port}"))?))
}

async fn start(label: &str, service: Service, port: u16) -> Result<String> {
    let container = request(label, service, port)?.start().await?;
    let id = container.id().to_owned();
    // Dropping the handle would remove the container, which is the job of `cargo xtask services down`.
    std::mem::forget(container);
    Ok(id)
}

fn request(label: &str, service: Service, port: u16) -> Result<ContainerRequest<GenericImage>> {
    let image = Image::for_service(service).context("the service has no image")?;
    // Kafka connects to its own advertised address, so it needs the same port inside the container.
    let container_port = if service == Service::Kafka { port } else { image.port };
    let (message, times) = image.ready;
    let mut request = GenericImage::new(image.name, image.tag)
        .with_exposed_port(container_port.tcp())
        .with_wait_for(WaitFor::log(LogWaitStrategy::stdout_or_stderr(message).with_times(times)))
        .with_mapped_port(port, container_port.tcp())
        .with_cmd(image.command().iter().copied())
        .with_label("einmal.services", label)
        .with_startup_timeout(STARTUP_TIMEOUT)
        // By default, Docker listens on all interfaces.
        .with_host_config_modifier(|config| {
            for binding in
                config.port_bindings.iter_mut().flat_map(|ports| ports.values_mut()).flatten().flatten()
            {
                binding.host_ip = Some("127.0.0.1".to_owned());
            }
        });
    for (name, value) in environment(service, port) {
        request = request.with_env_var(name, value);
    }
    Ok(request)
}

/// Returns the container's environment variables. Apart from the ports, they are the same as in `compose.yaml`.
fn environment(service: Service, port: u16) -> Vec<(String, String)> {
    let pairs = match service {
        Service::Kafka => {
            // The controller can use any port except the broker's.
            let controller = if port == 9093 { 9094 } else { 9093 };
            let node_settings = [
                ("NODE_ID", "1".to_owned()),
                ("PROCESS_ROLES", "broker,controller".to_owned()),
                ("LISTENERS", format!("PLAINTEXT://:{port},CONTROLLER://:{controller}")),
                ("ADVERTISED_LISTENERS", format!("PLAINTEXT://127.0.0.1:{port}")),
                ("CONTROLLER_LISTENER_NAMES", "CONTROLLER".to_owned()),
                ("LISTENER_SECURITY_PROTOCOL_MAP", "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned()),
                ("CONTROLLER_QUORUM_VOTERS", format!("1@localhost:{controller}")),
                ("HEAP_OPTS", "-Xmx512m".to_owned()),
            ];
            let node_settings =
                node_settings.into_iter().map(|(name, value)| (format!("KAFKA_{name}"), value));
            let shared = KAFKA_SETTINGS.iter().map(|(name, value)| {
                (format!("KAFKA_{}", name.replace('.', "_").to_uppercase()), (*value).to_owned())
            });
            return node_settings.chain(shared).collect();
        }
        Service::Postgres => vec![
            ("POSTGRES_USER", "einmal"),
            ("POSTGRES_DB", "postgres"),
            // The image's default locale sorts text differently from the local test server.
            ("POSTGRES_INITDB_ARGS", "--locale=C.UTF-8"),
            ("POSTGRES_HOST_AUTH_METHOD", "trust"),
        ],
        Service::RabbitMq | Service::Redis | Service::Sqs => Vec::new(),
    };
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use testcontainers::Image as _;

    use super::*;

    #[test]
    fn invalid_arguments_are_rejected() {
        assert_eq!(parse("redis=6379").unwrap(), (Service::Redis, 6379));
        for invalid in ["redis", "mysql=1", "redis=70000"] {
            parse(invalid).unwrap_err();
        }
    }

    #[test]
    fn each_service_has_a_container_request() {
        for service in Service::ALL {
            let request = request("label", service, 40_000).unwrap();
            assert_eq!(request.image().name(), Image::for_service(service).unwrap().name);
        }
    }

    #[test]
    fn kafka_advertises_its_mapped_port() {
        let environment = environment(Service::Kafka, 40_000);
        let address = ("KAFKA_ADVERTISED_LISTENERS".to_owned(), "PLAINTEXT://127.0.0.1:40000".to_owned());
        assert!(environment.contains(&address));
    }
}
