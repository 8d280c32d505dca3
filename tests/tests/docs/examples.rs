//! Checks that the index lists every example, that the README and the guides show the same programs, and that each
//! example's header names the dependencies that it is built with.

use std::collections::{BTreeMap, BTreeSet};

use crate::{manual, read, root};

/// Code that needs a feature of a dependency. A workspace build unifies features, so it would not notice a missing one.
const NEEDS: [(&str, &str, &str); 26] = [
    ("Kafka::", "einmal-app", "kafka"),
    ("kafka::", "einmal-app", "kafka"),
    ("RabbitMq::", "einmal-app", "amqp"),
    ("amqp::", "einmal-app", "amqp"),
    ("Mqtt::", "einmal-app", "mqtt"),
    ("webhook::", "einmal-app", "webhook"),
    ("api::", "einmal-app", "api"),
    ("ops_routes", "einmal-app", "ops"),
    ("actix_route", "einmal-app", "actix-web"),
    ("sea_orm::", "einmal-app", "sea-orm-1"),
    ("sea_orm::", "sea-orm", "sqlx-postgres"),
    ("sea_orm::", "sea-orm", "runtime-tokio-rustls"),
    ("store::inbox(pool)", "einmal-app", "sqlx-0_9"),
    ("store::inbox(", "einmal-app", "postgres-tls"),
    ("store::postgres(", "einmal-app", "postgres-tls"),
    ("PgPool", "sqlx", "tls-rustls-ring-native-roots"),
    ("MySqlPool", "sqlx", "tls-rustls-ring-native-roots"),
    ("step_table::", "einmal-app", "sqlx-0_9"),
    ("sqlx::", "sqlx", "runtime-tokio"),
    ("PgPool", "sqlx", "postgres"),
    ("MySqlPool", "sqlx", "mysql"),
    ("SqlitePool", "sqlx", "sqlite"),
    ("derive(serde::", "serde", "derive"),
    ("tokio::main", "tokio", "macros"),
    ("tokio::main]", "tokio", "rt-multi-thread"),
    ("tokio::signal", "tokio", "signal"),
];

/// These are read and run in the checkout, so they have no header of dependencies and no limit on their length.
const LARGER_PROGRAMS: [&str; 5] = ["amqp_worker", "edge", "kafka_worker", "quickstart", "saas"];

struct Example {
    folder: String,
    manifest: String,
    /// The TOML block of the header.
    dependencies: String,
    code: String,
}

fn example(folder: &str) -> Example {
    let [source, manifest] =
        ["src/main.rs", "Cargo.toml"].map(|file| read(&root().join("examples").join(folder).join(file)));
    let (header, code) = source.split_once("//! ```\n\n").unwrap_or_else(|| panic!("{folder} has no header"));
    let dependencies = header.split_once("```toml\n").unwrap().1.replace("//! ", "");
    Example { folder: folder.to_owned(), manifest, dependencies, code: code.to_owned() }
}

/// Returns the folders of the examples that readers copy.
pub(crate) fn short_examples() -> Vec<String> {
    let entries = std::fs::read_dir(root().join("examples")).unwrap().map(Result::unwrap);
    let programs = entries.filter(|entry| entry.path().join("src/main.rs").exists());
    let folders = programs.map(|entry| entry.file_name().into_string().unwrap());
    let short: Vec<_> = folders.filter(|folder| !LARGER_PROGRAMS.contains(&folder.as_str())).collect();
    assert!(short.len() >= 10);
    short
}

fn examples() -> Vec<Example> {
    short_examples().iter().map(|folder| example(folder)).collect()
}

fn is_recipe(folder: &str) -> bool {
    root().join("examples").join(folder).join("acceptance.rs").exists()
}

/// Returns the keys and values of a TOML table whose entries are on one line each.
fn table<'a>(toml: &'a str, heading: &str) -> BTreeMap<&'a str, &'a str> {
    let lines =
        toml.lines().skip_while(|line| *line != heading).skip(1).take_while(|line| !line.starts_with('['));
    let entries = lines.filter_map(|line| line.split_once(" = "));
    entries.map(|(key, value)| (key.trim_end_matches(".workspace"), value)).collect()
}

fn first_string(value: &str) -> &str {
    value.split('"').nth(1).unwrap()
}

fn features(dependency: &str) -> BTreeSet<&str> {
    dependency.split_once('[').unwrap_or_default().1.split('"').skip(1).step_by(2).collect()
}

#[test]
fn header_of_each_example_names_its_dependencies() {
    let workspace = read(&root().join("Cargo.toml"));
    let workspace = table(&workspace, "[workspace.dependencies]");
    for Example { folder, manifest, dependencies, code } in examples() {
        let [named, built] = [&dependencies, &manifest].map(|toml| table(toml, "[dependencies]"));
        assert!(named.keys().eq(built.keys()), "{folder} names {named:?}, but is built with {built:?}");
        for (name, value) in &named {
            assert!(code.contains(&format!("{}::", name.replace('-', "_"))), "{folder} does not use {name}");
            let declared = if built[name].contains("version = ") { built[name] } else { workspace[name] };
            let (own, inherited) = (features(built[name]), features(declared));
            assert_eq!(&features(value) | &inherited, &own | &inherited, "{folder}: the features of {name}");
            // This is a version, or the path of `einmal-app`.
            let source = first_string(value).trim_start_matches("../einmal/");
            let is_same = format!("{}.", first_string(declared)).starts_with(&format!("{source}."));
            assert!(is_same, "{folder} is built with {name} = {declared}");
        }
        for (_, name, feature) in NEEDS.iter().filter(|(text, ..)| code.contains(text)) {
            assert!(features(named[name]).contains(feature), "{folder} needs {name}/{feature}");
        }
    }
}

#[test]
fn each_example_is_a_short_program_with_a_command_in_the_index() {
    let index = read(&root().join("examples/README.md"));
    for Example { folder, manifest, code, .. } in examples() {
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        let has_entry_point = code.contains("Service::builder(") || code.contains("Idempotent::scoped(");
        let max_lines = if is_recipe(&folder) { 170 } else { 75 };
        assert!(has_entry_point && lines.count() <= max_lines, "{folder}");
        let link = format!("({folder}/src/main.rs)");
        let command = format!("`cargo run -p {}`", first_string(table(&manifest, "[package]")["name"]));
        assert!(
            index.lines().any(|row| row.contains(&link) && row.contains(&command)),
            "the index lacks {command}"
        );
    }
}

#[test]
fn index_links_each_larger_program() {
    let index = read(&root().join("examples/README.md"));
    for folder in LARGER_PROGRAMS {
        assert!(index.contains(&format!("({folder}/src/main.rs)")), "the index lacks {folder}");
    }
}

#[test]
fn readme_and_manual_lead_to_each_recipe() {
    let recipes: Vec<_> = examples().into_iter().filter(|example| is_recipe(&example.folder)).collect();
    assert!(recipes.len() >= 10);
    let [readme, index] = ["README.md", "docs/README.md"].map(|page| {
        let text = read(&root().join(page));
        let section =
            text.split("\n## ").find(|section| section.starts_with("What do you want to do?")).unwrap();
        assert!(section.contains("your-job.md)"), "{page} does not lead to the page of questions");
        section.to_owned()
    });
    assert!(readme.contains("(docs/README.md#what-do-you-want-to-do)"), "README.md does not link the table");
    for Example { folder, .. } in &recipes {
        assert!(index.contains(&format!("examples/{folder}/src/main.rs)")), "docs/README.md lacks {folder}");
    }
}

/// An existing application has its own subscriber, and may not need sled.
#[test]
fn examples_of_existing_applications_turn_the_default_features_off() {
    let index = read(&root().join("examples/README.md"));
    for Example { folder, manifest, dependencies, code } in examples() {
        let is_existing = index.contains(&format!("({folder}/src/main.rs) | Adds Einmal to"));
        let [named, built] =
            [&dependencies, &manifest].map(|toml| table(toml, "[dependencies]")["einmal-app"]);
        let is_off = named.contains("default-features = false");
        assert!(is_off || !is_existing, "{folder} has the default features");
        assert_eq!(
            built.contains("default-features = true"),
            !is_off,
            "{folder} is built with other features"
        );
        if is_off {
            assert!(code.contains("tracing_subscriber::"), "{folder} would log nothing");
            assert_eq!(features(named).contains("sled"), code.contains("store::sled"), "{folder}");
        }
    }
}

#[test]
fn readme_shows_the_handler_and_the_consumer_of_the_inbox_example() {
    let Example { dependencies, code, .. } = example("inbox");
    let readme = read(&root().join("README.md"));
    let handler = &code[code.find("#[derive").unwrap()..code.find("#[tokio::main]").unwrap()];
    let consumer = code.lines().find(|line| line.contains(".subscribe(")).unwrap();
    for part in [handler, consumer] {
        assert!(readme.contains(part), "README.md lacks:\n{part}");
    }
    let version = format!(
        "version = \"={}\"",
        first_string(table(&read(&root().join("Cargo.toml")), "[workspace.package]")["version"])
    );
    let dependency =
        table(&dependencies, "[dependencies]")["einmal-app"].replace("path = \"../einmal/app\"", &version);
    // The README's part of the program installs no subscriber.
    let dependency = dependency.replace("\"kafka\", ", "\"kafka\", \"logs\", ");
    assert!(readme.contains(&dependency), "README.md lacks {dependency}");
    let sqlx = format!("\nsqlx = {}", table(&dependencies, "[dependencies]")["sqlx"]);
    assert!(readme.contains(&sqlx), "README.md lacks {sqlx}");
}

/// The workspace's `sqlx` is the older version, and a workspace build has the features for both.
#[test]
fn examples_and_listings_are_built_with_the_readmes_sqlx() {
    let readme = read(&root().join("README.md"));
    let version = first_string(readme.split_once("\nsqlx = ").unwrap().1);
    let expected = format!("sqlx = {{ version = \"{version}\",");
    let folders = std::fs::read_dir(root().join("examples")).unwrap().map(|entry| entry.unwrap().path());
    let manifests = folders.chain([root().join("tests/manual")]).map(|folder| folder.join("Cargo.toml"));
    for path in manifests.filter(|path| path.exists()) {
        let manifest = read(&path);
        let mut declarations = manifest.lines().filter(|line| line.starts_with("sqlx"));
        assert!(declarations.all(|line| line.starts_with(&expected)), "{} lacks {expected}", path.display());
        assert!(!manifest.contains("\"sqlx\""), "{} enables the feature for sqlx 0.8", path.display());
    }
}

/// The edge guide requires a device's name, whereas `einmal-gateway` must also open the stores that have none.
const GATEWAY_SCOPE: &str = r#"    let scope = scope::choose(&store).await?;
"#;
const GUIDE_SCOPE: &str = r#"    let scope = std::env::var("DEVICE_NAME").context("set DEVICE_NAME to a unique, permanent name")?;
"#;

/// Returns what a guide says in place of an example's dependency on a checkout.
fn installation_sentence(dependency: &str) -> String {
    let names: Vec<_> = features(dependency).iter().map(|name| format!("`{name}`")).collect();
    let noun = if names.len() == 1 { "feature" } else { "features" };
    let has_defaults = !dependency.contains("default-features = false");
    let without = if has_defaults { "" } else { " without its default features and" };
    let list = match names.split_last().unwrap() {
        (only, []) => only.clone(),
        (last, others) => format!("{} and {last}", others.join(", ")),
    };
    format!(
        "[Install](../../README.md#installation) `einmal-app`{without} with the {noun} {list}, and add these crates:"
    )
}

#[test]
fn guides_show_the_examples() {
    for (folder, guide) in [
        ("kafka", "kafka"),
        ("rabbitmq", "rabbitmq"),
        ("stripe_webhook", "webhooks"),
        ("inbox", "inbox"),
        ("gateway", "edge"),
        ("kafka_loop", "own-loop"),
    ] {
        let Example { dependencies, code, .. } = example(folder);
        let code = code.trim_start_matches("mod scope;\n\n").replace(GATEWAY_SCOPE, GUIDE_SCOPE);
        let einmal = table(&dependencies, "[dependencies]")["einmal-app"];
        let others = dependencies.replace(&format!("einmal-app = {einmal}\n"), "");
        let sentence = installation_sentence(einmal);
        let blocks = format!("{sentence}\n\n```toml\n{others}```\n\n```rust,no_run\n{code}```");
        assert!(
            read(&root().join(format!("docs/guides/{guide}.md"))).contains(&blocks),
            "{guide}.md lacks:\n{blocks}"
        );
    }
}

/// A program that finds another program's offsets in its group refuses to start.
#[test]
fn programs_that_readers_run_have_their_own_groups() {
    let pages = ["app/examples/minimal.rs", "docs/tutorial.md"].map(|page| read(&root().join(page)));
    let mut groups = Vec::new();
    for text in pages.into_iter().chain(examples().into_iter().map(|example| example.code)) {
        let group = text.split_once(r#".subscribe("payments", ""#).and_then(|(_, rest)| rest.split_once('"'));
        groups.extend(group.map(|(group, _)| group.to_owned()));
    }
    assert!(groups.len() >= 4, "{groups:?}");
    assert_eq!(std::collections::BTreeSet::from_iter(&groups).len(), groups.len(), "{groups:?}");
}

/// A destination's name belongs to the whole store, so a second service can share it only with the same target.
#[test]
fn destinations_are_named_after_their_targets() {
    let pages = manual().into_iter().chain([root().join("README.md")]).map(|page| read(&page));
    let mut checked = 0;
    for text in pages.chain(examples().into_iter().map(|example| example.code)) {
        for line in text.lines().filter_map(|line| line.trim().strip_prefix(".destination(")) {
            let Some((name, target)) = line.split_once(".destination(") else { continue };
            let (name, target) = (name.split_once(',').unwrap().0, target.split_once(')').unwrap().0);
            // A gateway's store is its own, and deployed gateways have their backlog under this name.
            assert!(name == target || name == "\"uplink\"", "{line}");
            checked += 1;
        }
    }
    assert!(checked >= 4, "only {checked} destinations were found");
}

/// Readers copy the first program, and without a scope, one caller gets another's responses.
#[test]
fn first_programs_of_the_http_guides_have_a_scope() {
    for guide in ["http", "long-operations"] {
        let page = read(&root().join(format!("docs/guides/{guide}.md")));
        let program = page.split("```").nth(1).unwrap();
        assert!(program.contains(".scope(caller)") && !program.contains("unscoped"), "{guide}.md");
    }
}
