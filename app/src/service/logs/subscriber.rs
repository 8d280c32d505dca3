//! Installs a `tracing` subscriber in a program that has none, so that Einmal's warnings are seen.

use std::io::{IsTerminal, stderr};
use std::sync::OnceLock;

use tracing::Level;
use tracing_subscriber::Layer;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;

use super::print_warning;

/// The adapters report the real errors of these libraries. A directive that names one in `RUST_LOG` takes precedence.
/// RabbitMQ reveals a queue's arguments only in its refusals of other arguments, and lapin logs each as an error.
/// SeaORM makes sqlx log every statement at the level `info`.
const QUIET: &str = if cfg!(any(feature = "sea-orm-1", feature = "sea-orm-2")) {
    "lapin=off,async_nats=off,sqlx::query=warn"
} else {
    "lapin=off,async_nats=off"
};

/// The prefixes of libraries that log payloads or credentials below the level `warn`. `RUST_LOG` can't enable that.
const REVEALING: [&str; 7] =
    ["async_nats", "aws_config", "aws_credential_types", "aws_runtime", "aws_sdk", "aws_sigv4", "aws_smithy"];

/// Returns `false` if the program has its own subscriber, which then stays.
pub(super) fn install_once(chosen: &str, is_json: bool) -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    *IS_INSTALLED.get_or_init(|| install(chosen, is_json))
}

/// Returns whether `Targets` understands a directive. It would take the name of a span for a part of the target.
fn is_supported(directive: &str) -> bool {
    !directive.contains(['[', ']', '{', '}']) && directive.parse::<Targets>().is_ok()
}

fn install(chosen: &str, is_json: bool) -> bool {
    // `Targets` would read an empty directive as `error`, and refuse all directives because of one.
    let directives = chosen.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let (supported, ignored): (Vec<&str>, Vec<&str>) =
        directives.partition(|directive| is_supported(directive));
    let chosen = if supported.is_empty() { "info".to_owned() } else { supported.join(",") };
    let filter: Targets = format!("{QUIET},{chosen}").parse().unwrap_or_default();
    let limits =
        Targets::new().with_default(Level::TRACE).with_targets(REVEALING.map(|name| (name, Level::WARN)));
    let output = tracing_subscriber::fmt::layer().with_writer(stderr);
    let output = if is_json {
        output.json().flatten_event(true).boxed()
    } else if stderr().is_terminal() {
        output.with_ansi(true).boxed()
    } else {
        output.with_ansi(false).fmt_fields(BufferedFields).boxed()
    };
    let subscriber = tracing_subscriber::registry().with(output).with(limits).with(filter);
    let is_installed = tracing::subscriber::set_global_default(subscriber).is_ok();
    if is_installed && !ignored.is_empty() {
        let message = format!("{ignored:?} in RUST_LOG is ignored: use a level, or `target=level`");
        print_warning(&message, is_json);
    }
    is_installed
}

/// The default format, written in one piece. The text of each message's span would otherwise grow five times.
struct BufferedFields;

impl FormatFields<'_> for BufferedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'_>, fields: R) -> std::fmt::Result {
        let mut text = String::with_capacity(512);
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&text)
    }
}
