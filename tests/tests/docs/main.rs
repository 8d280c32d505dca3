//! Checks the Markdown documentation: links resolve, the index lists every page, the examples on every page are
//! compiled, and every metric is described. The `dashboards` module checks the Grafana dashboard and the alerts.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test reports a fault by failing"
)]

mod copying;
mod dashboards;
mod examples;
mod imports;
mod installing;
mod listings;
mod settings;
mod shared_features;
mod your_job;

use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn pages(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let all = std::fs::read_dir(root().join(directory)).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Returns the pages in `docs` and in its groups.
fn manual() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root().join("docs")).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).flat_map(pages).chain(pages("docs")).collect()
}

/// Returns the lines of `page` that are outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_in_code_block = false;
    page.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        is_in_code_block ^= fence;
        !is_in_code_block && !fence
    })
}

/// Returns the URL fragment that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let is_allowed = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    heading.trim().to_lowercase().chars().filter(is_allowed).map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    let has_heading = |fragment| {
        prose(&read(&target))
            .any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#')) == fragment)
    };
    target.exists() && (fragment.is_empty() || has_heading(fragment))
}

#[test]
fn every_relative_link_resolves() {
    let (mut links, mut broken) = (0, Vec::new());
    let directories = ["", "bench", "dashboards", "examples", "services", "tests"];
    for page in directories.into_iter().flat_map(pages).chain(manual()) {
        let text = read(&page);
        let found = prose(&text).flat_map(|line| line.split("](").skip(1));
        for link in found.filter_map(|rest| rest.split(')').next()).filter(|link| !link.contains("://")) {
            links += 1;
            if !resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(links > 40, "only {links} links were found");
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Readers can't find a page that the index does not link, and examples that are not compiled go stale.
#[test]
fn every_page_is_in_the_index_and_compiled() {
    let index = read(&root().join("docs/README.md"));
    let compiled_pages = read(&root().join("tests/manual/src/lib.rs"));
    for page in manual() {
        let path = page.strip_prefix(root()).unwrap().display();
        let is_ignored = |line: &str| line.starts_with("```") && line.contains("ignore");
        assert!(!read(&page).lines().any(is_ignored), "{path} has code that is not compiled");
        let link = format!("({})", page.strip_prefix(root().join("docs")).unwrap().display());
        assert!(link == "(README.md)" || index.contains(&link), "docs/README.md does not name {path}");
        assert!(
            compiled_pages.contains(&format!("/{path}\"")),
            "tests/manual/src/lib.rs does not compile {path}"
        );
    }
}

#[test]
fn readme_links_the_index() {
    let readme = read(&root().join("README.md"));
    assert!(readme.contains("](docs/README.md)"), "README.md does not link the index");
}

/// The code blocks compile in a package that has every crate, so compiling them does not show this.
#[test]
fn guides_need_only_einmal_app() {
    let names_other_crate = |line: &str| {
        let words = line.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        let mut modules = words.flat_map(|path| path.rsplit("::").skip(1));
        let is_dependency =
            line.starts_with("einmal") && line.contains(" = ") && !line.starts_with("einmal-app ");
        is_dependency || modules.any(|module| module.starts_with("einmal") && module != "einmal_app")
    };
    let mut found = Vec::new();
    for page in manual().into_iter().chain([root().join("README.md")]) {
        let is_guide = page.parent().unwrap().ends_with("guides")
            || ["README.md", "tutorial.md", "your-job.md"].iter().any(|name| page.ends_with(name));
        for line in read(&page).lines() {
            if line.contains("einmal_app::einmal") || is_guide && names_other_crate(line) {
                found.push(format!("{}: {line}", page.display()));
            }
        }
    }
    assert!(found.is_empty(), "use `Service::builder` and the re-exports of `einmal-app`: {found:#?}");
}

#[test]
fn every_metric_is_described() {
    let page = read(&root().join("docs/reference/metrics.md"));
    let names =
        ["core", "kafka", "amqp", "http", "redis"].map(|name| read(&root().join(name).join("src/names.rs")));
    let metrics: Vec<&str> =
        names.iter().flat_map(|names| names.split('"')).filter(|name| name.starts_with("einmal_")).collect();
    assert!(metrics.len() > 30, "{metrics:?}");
    let missing: Vec<_> = metrics.iter().filter(|name| !page.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "docs/reference/metrics.md does not describe {missing:?}");
}

#[test]
fn every_alert_is_in_the_runbook() {
    let (rules, runbook) =
        (read(&root().join("dashboards/alerts.yml")), read(&root().join("docs/operations/runbook.md")));
    let alerts: Vec<_> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 3, "{alerts:?}");
    let missing: Vec<_> = alerts.iter().filter(|name| !runbook.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "the runbook does not describe {missing:?}");
}
