//! Checks that `compose.yaml` starts the same images, with the same settings, as the tests do.

use einmal_services::Service;
use einmal_services::images::{IMAGES, Image, KAFKA_SETTINGS};
use einmal_services::rabbitmq::V4_PACKAGE;

const COMPOSE: &str = include_str!("../../compose.yaml");

/// Returns the lines that define `service`. The file is simple enough to need no YAML parser.
fn section(service: Service) -> Vec<&'static str> {
    let head = format!("  {service}:");
    COMPOSE
        .lines()
        .skip_while(|line| *line != head)
        .skip(1)
        .take_while(|line| line.is_empty() || line.starts_with("    "))
        .collect()
}

#[test]
fn compose_file_uses_the_images_of_the_tests() {
    for service in Service::ALL {
        let image = Image::for_service(service).unwrap();
        let expected = format!("    image: {}", image.reference());
        assert!(section(service).contains(&expected.as_str()), "compose.yaml: {service} lacks `{expected}`");
    }
    let images = COMPOSE.lines().filter(|line| line.trim_start().starts_with("image:")).count();
    let only_for_examples = COMPOSE.matches("profiles: [examples]").count();
    assert_eq!(images - only_for_examples, IMAGES.len());
}

#[test]
fn compose_file_uses_the_commands_of_the_tests() {
    for image in IMAGES {
        let found = section(image.service).into_iter().find_map(|line| line.strip_prefix("    command: "));
        assert_eq!(found.unwrap_or("[]"), format!("{:?}", image.command()), "{}", image.service);
    }
}

#[test]
fn rabbitmq_image_has_the_version_of_the_local_server() {
    let image = Image::for_service(Service::RabbitMq).unwrap();
    assert_eq!(format!("rabbitmq-server={}", image.tag), V4_PACKAGE);
}

#[test]
fn rabbitmq_health_check_does_not_run_as_root() {
    assert!(section(Service::RabbitMq).iter().any(|line| line.contains(r#"["CMD", "gosu", "rabbitmq","#)));
}

#[test]
fn each_service_has_a_health_check_and_listens_only_on_loopback() {
    for service in Service::ALL {
        let port = Image::for_service(service).unwrap().port;
        let lines = section(service);
        assert!(lines.contains(&"    healthcheck:"), "{service}");
        let ports: Vec<_> = lines.iter().filter(|line| line.trim_start().starts_with("- \"")).collect();
        assert_eq!(ports, [&&*format!("      - \"127.0.0.1:{port}:{port}\"")], "{service}");
    }
}

#[test]
fn compose_file_uses_the_kafka_settings_of_the_tests() {
    let lines = section(Service::Kafka);
    for (name, value) in KAFKA_SETTINGS {
        let variable = name.replace('.', "_").to_uppercase();
        let expected = format!("      KAFKA_{variable}: \"{value}\"");
        assert!(lines.contains(&expected.as_str()), "compose.yaml lacks `{expected}`");
    }
}

#[test]
fn addresses_in_the_header_comment_match_the_ports() {
    for service in Service::ALL {
        let port = Image::for_service(service).unwrap().port;
        let line = format!("#   export {}={}", service.variable(), service.address_at("127.0.0.1", port));
        assert!(COMPOSE.lines().any(|found| found == line), "compose.yaml lacks `{line}`");
    }
}
