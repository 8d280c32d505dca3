//! Follows `docs/tutorial.md`, and takes the commands and their expected output from that page.
//!
//! In a `console` block, each line that starts with `$ ` is run, and the lines after it are its standard output. A
//! `log` block has lines that the service must log. `…` matches any one word.
//!
//! Nothing is compiled here. The `sh` block that creates the project is not run, and `cargo run` starts the binary that
//! the workspace has built from the same source, on a free port.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

use std::path::Path;

use einmal_test_support::example as worker;
use tempfile::TempDir;
use worker::{Worker, program, until};

const PAGE: &str = include_str!("../../../docs/tutorial.md");
const LEDGER: &str = env!("CARGO_BIN_EXE_einmal-tutorial");
const ADDRESS_ON_PAGE: &str = "127.0.0.1:3000";

/// Returns the language and the content of each code block.
fn blocks() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGE.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

fn line_matches(expected: &str, actual: &str) -> bool {
    let mut words = actual.split_whitespace();
    expected
        .split_whitespace()
        .all(|pattern| words.next().is_some_and(|word| pattern == "…" || pattern == word))
        && words.next().is_none()
}

fn output_matches(expected: &str, actual: &str) -> bool {
    expected.lines().count() == actual.lines().count()
        && expected.lines().zip(actual.lines()).all(|(expected, actual)| line_matches(expected, actual))
}

/// The reader's project directory, and the service that was last started in it.
struct Project {
    service: Option<(Worker, String)>,
    directory: TempDir,
    /// The exit code of each run of the service, which is `None` after a fatal signal.
    exits: Vec<Option<i32>>,
}

impl Project {
    fn follow(&mut self, command: &str, expected: &str) {
        println!("$ {command}");
        if let Some(address) = command.strip_prefix("cargo run -- ") {
            assert_eq!(address, ADDRESS_ON_PAGE);
            self.start_service();
            self.wait_for_log(expected);
        } else if command.ends_with("/ledger") || command.ends_with("--list") {
            // These commands only read what the handler does in the background, so they can be repeated.
            until(&format!("this output:\n{expected}\n"), || output_matches(expected, &self.shell(command)));
        } else {
            assert!(output_matches(expected, &self.shell(command)), "`{command}` must print:\n{expected}");
        }
    }

    fn start_service(&mut self) {
        self.wait_for_exit();
        let mut service = Worker::spawn(
            program(LEDGER).arg("127.0.0.1:0").env("NO_COLOR", "1").current_dir(&self.directory),
        );
        service.until("the HTTP server", |service| service.has_logged("serving http://"));
        let log = service.log.lock().unwrap().clone();
        let (_, address) = log.lines().find_map(|line| line.split_once("serving http://")).unwrap();
        self.service = Some((service, address.to_owned()));
    }

    fn wait_for_exit(&mut self) {
        self.exits.extend(self.service.take().map(|(service, _)| service.wait_for_exit().0));
    }

    fn wait_for_log(&self, expected: &str) {
        let (service, _) = self.service.as_ref().unwrap();
        for line in self.with_real_address(expected).lines() {
            until(line, || service.log.lock().unwrap().lines().any(|logged| line_matches(line, logged)));
        }
    }

    fn with_real_address(&self, text: &str) -> String {
        let Some((_, address)) = &self.service else {
            assert!(!text.contains(ADDRESS_ON_PAGE), "the service has not been started");
            return text.to_owned();
        };
        text.replace(ADDRESS_ON_PAGE, address)
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn shell(&self, command: &str) -> String {
        let binaries = Path::new(LEDGER).parent().unwrap();
        let output = program("sh")
            .args(["-c", &self.with_real_address(command)])
            .env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()))
            .env("no_proxy", "127.0.0.1")
            .current_dir(&self.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "`{command}` failed: {output:?}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        print!("{stdout}");
        stdout
    }
}

#[test]
fn page_shows_the_tested_program() {
    let (_, source) = blocks().find(|(language, _)| language.starts_with("rust")).unwrap();
    assert_eq!(source, include_str!("../src/tutorial.rs"));
}

#[test]
fn setup_names_existing_packages_and_features() {
    let (_, setup) = blocks().find(|(language, _)| *language == "sh").unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let packages: Vec<_> = setup.lines().filter_map(|line| line.split_once("--path ../einmal/")).collect();
    assert_eq!(packages.len(), 2);
    for (_, arguments) in packages {
        let (directory, features) = arguments.split_once(" --features ").unwrap_or((arguments, "default"));
        let manifest = std::fs::read_to_string(root.join(directory).join("Cargo.toml")).unwrap();
        for feature in features.split(',') {
            assert!(manifest.contains(&format!("\n{feature} = [")), "{directory} has no feature {feature}");
        }
    }
}

#[test]
fn bad_payments_are_refused_or_explained() {
    let mut project = Project { service: None, directory: TempDir::new().unwrap(), exits: Vec::new() };
    project.shell("touch accounts.txt");
    project.start_service();
    for (id, status) in [(r#""""#, "400"), (r#""p1""#, "202"), (r#" "p1""#, "409")] {
        let body = format!(r#"{{"id":{id},"account":"bob","cents":1}}"#);
        let response =
            project.shell(&format!("curl -w '%{{http_code}}' {ADDRESS_ON_PAGE}/payments -d '{body}'"));
        assert!(response.ends_with(status), "{body}: {response}");
    }
    let get = || project.shell("einmal --store ledger-store get p1");
    until("the dead letter", || get().contains("Dead letter "));
    assert!(get().lines().any(|line| line_matches("reason rejected: unknown account", line)));
}

#[test]
fn commands_print_what_the_page_shows() {
    // Cargo can't depend on another package's binary, but a test run of the workspace builds it next to ours.
    assert!(
        Path::new(LEDGER).with_file_name("einmal").exists(),
        "the `einmal` command is missing: test the whole workspace, or run `cargo build -p einmal-cli` first"
    );
    let mut project = Project { service: None, directory: TempDir::new().unwrap(), exits: Vec::new() };
    for (language, content) in blocks() {
        match language {
            "console" => {
                for step in content.strip_prefix("$ ").unwrap().split("\n$ ") {
                    let (command, expected) = step.split_once('\n').unwrap_or((step, ""));
                    project.follow(command, expected);
                }
            }
            "log" => project.wait_for_log(content),
            "sh" | "rust,no_run" => {}
            other => panic!("a block labelled {other:?} would not be checked"),
        }
    }
    project.wait_for_exit();
    assert_eq!(project.exits, [None, Some(0)], "the service must be killed, and later shut down gracefully");
}
