//! `einmal doctor mqtt`.

use einmal_services::mosquitto::{Server, program_or_skip};

use crate::doctor::{SECRET, doctor};

#[test]
fn doctor_finds_the_broker_in_an_argument_or_the_environment_and_hides_the_password() {
    let Some(program) = program_or_skip() else { return };
    let mut server = Server::start(&program, "").unwrap();
    let url = format!("mqtt://gateway:{SECRET}@127.0.0.1:{}", server.port);
    let report = doctor(&["mqtt", &url, "--filter", "sensors/#", "--strict"], &[], 0);
    assert!(report.contains("queued a test message"), "{report}");
    let report = doctor(&["mqtt", "--topic", "sensors/#", "--no-probe"], &[("MQTT_URL", &url)], 0);
    assert!(report.contains("no test message was published"), "{report}");
    doctor(&["mqtt", &url, "--filter", &url], &[], 2);
    server.kill();
    doctor(&["mqtt", &url, "--filter", "sensors/#"], &[], 4);
}
