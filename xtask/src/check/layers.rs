//! Checks that imports in `core`, and within its module `worker`, point in one direction: a module may use its own layer
//! and all lower layers.
//!
//! The check follows the module tree from `core/src/lib.rs`, and resolves every path that starts with `crate` or
//! `super` to a module of a layer. Comments and `#[cfg(test)]` items are exempt. So is the parent of the layers with its
//! inline modules, which re-exports items of all layers. Other modules must not use those re-exports (`crate::Mode`),
//! because such a path hides which layer it refers to.

#[cfg(test)]
mod tests;
mod tokens;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};

use tokens::{Token, tokenize};

/// The layers of one module's children. ARCHITECTURE.md describes them.
struct Layering {
    /// The path of that module, which is empty for the crate root.
    parent: &'static [&'static str],
    /// The name and the modules of each layer, lowest first.
    layers: &'static [(&'static str, &'static [&'static str])],
    /// Whether the parent's own items belong to the highest layer.
    has_parent_on_top: bool,
    /// The upward imports that remain, each as a file and the module that it uses.
    exceptions: &'static [(&'static str, &'static str)],
}

const CORE: Layering =
    Layering { parent: &[], layers: CORE_LAYERS, has_parent_on_top: false, exceptions: &[] };

const WORKER: Layering = Layering {
    parent: &["worker"],
    layers: WORKER_LAYERS,
    has_parent_on_top: true,
    // `Shared` holds the start check's stage and the tracked partitions, whose types are all of their mechanisms.
    exceptions: &[("worker/state.rs", "deployment"), ("worker/state.rs", "rewind")],
};

const CORE_LAYERS: &[(&str, &[&str])] = &[
    (
        "base",
        &["activity", "cancellation", "check", "clock", "error", "health", "logs", "metric", "names", "task"],
    ),
    (
        "model",
        &["claim", "connect", "dead_letter", "message", "mode", "outcome", "policy", "scheduler", "unwind"],
    ),
    ("storage", &["process_state", "store"]),
    ("processing", &["defaults", "flow", "handler", "idempotent", "outbox", "queue_format", "settings"]),
    ("operations", &["operator"]),
    ("runtime", &["jobs", "relay", "worker", "worker_duties"]),
];

const WORKER_LAYERS: &[(&str, &[&str])] = &[
    ("state", &["config", "quota", "source", "state", "tasks"]),
    ("rules", &["next_step", "reports", "wait"]),
    ("way out", &["exit", "handover"]),
    ("executors", &["processing"]),
    ("intake", &["input", "intake"]),
    (
        "assembly",
        &[
            "backups",
            "builder",
            "deployment",
            "follow",
            "lifecycle",
            "operator_agent",
            "pull",
            "reader_lease",
            "rewind",
            "stored",
        ],
    ),
];

pub(super) fn run(root: &Path) -> Result<()> {
    let src = root.join("core/src");
    let violations = [find_violations(&src, &CORE)?, find_violations(&src, &WORKER)?].concat();
    for violation in &violations {
        eprintln!("error: core/src/{violation}");
    }
    ensure!(
        violations.is_empty(),
        "the layers of core are violated {} times, as listed above",
        violations.len()
    );
    Ok(())
}

/// Returns a message for each violation of `layering` in the crate whose `lib.rs` is in the directory `src`.
fn find_violations(src: &Path, layering: &Layering) -> Result<Vec<String>> {
    let mut checker = LayerChecker { src, layering, violations: Vec::new() };
    let file = if layering.parent.is_empty() { "lib".to_owned() } else { layering.parent.join("/") };
    checker.check_file(&(file + ".rs"), layering.parent)?;
    Ok(checker.violations)
}

struct LayerChecker<'a> {
    src: &'a Path,
    layering: &'a Layering,
    violations: Vec<String>,
}

impl<'a> LayerChecker<'a> {
    /// Checks the file of the module at the path `module`, and the files of all modules that it declares.
    fn check_file(&mut self, file: &str, module: &[&str]) -> Result<()> {
        let source =
            fs::read_to_string(self.src.join(file)).with_context(|| format!("cannot read {file}"))?;
        let tokens = tokenize(&source).map_err(|error| anyhow!("cannot parse {file}: {error}"))?;
        let tokens = without_test_code(&tokens);
        // The enclosing inline modules, each with the brace depth at which it was declared.
        let mut inline_modules: Vec<(&str, usize)> = Vec::new();
        let mut brace_depth = 0;
        let mut rest = tokens.as_slice();
        while let [token, after @ ..] = rest {
            let current = || module.iter().copied().chain(inline_modules.iter().map(|(name, _)| *name));
            let mut next = after;
            match (token.text, after) {
                ("mod", [name, Token { text: ";", .. }, ..]) => {
                    let child: Vec<_> = current().chain([name.text]).collect();
                    self.check_child(file, name.line, &child)?;
                }
                ("mod", [name, Token { text: "{", .. }, ..]) => inline_modules.push((name.text, brace_depth)),
                ("{", _) => brace_depth += 1,
                ("}", _) => {
                    brace_depth = brace_depth.saturating_sub(1);
                    inline_modules.pop_if(|(_, depth)| *depth == brace_depth);
                }
                // An exported macro expands in other crates, which can reach Einmal's internals only through this path.
                ("$", [Token { text: "crate", .. }, _, name, tail @ ..])
                    if name.text.starts_with("__private") =>
                {
                    next = tail
                }
                ("crate" | "super", [Token { text: "::", .. }, ..]) => {
                    let mut targets = Vec::new();
                    let parent = self.layering.parent;
                    next = resolve(rest, current().collect(), parent, &mut targets);
                    if let Some(importer) = module.get(parent.len()) {
                        targets.iter().for_each(|target| self.check_import(file, importer, target));
                    }
                }
                _ => {}
            }
            rest = next;
        }
        Ok(())
    }

    /// Checks the module at the path `child`, which `parent_file` declares in `line`.
    fn check_child(&mut self, parent_file: &str, line: usize, child: &[&str]) -> Result<()> {
        if let Some([name]) = child.strip_prefix(self.layering.parent)
            && self.layer(name).is_none()
        {
            self.violations.push(format!(
                "{parent_file}:{line}: the module `{name}` is in no layer; add it to the layers in xtask"
            ));
            return Ok(());
        }
        let path = child.join("/");
        let extension = if self.src.join(&path).join("mod.rs").exists() { "/mod.rs" } else { ".rs" };
        self.check_file(&(path + extension), child)
    }

    /// Checks that the module `importer` of a layer may use `target`, which is an item of their parent.
    fn check_import(&mut self, file: &str, importer: &str, target: &Token<'_>) {
        let Token { text: name, line } = target;
        let Layering { parent, layers, has_parent_on_top, exceptions } = self.layering;
        if exceptions.contains(&(file, name)) {
            return;
        }
        let problem = match (self.layer(importer), self.layer(name)) {
            (Some((own_index, own_layer)), Some((index, layer))) if index > own_index => {
                format!(
                    "`{importer}` ({own_layer}) must not use `{name}` ({layer}), which is in a higher layer"
                )
            }
            (_, Some(_)) => return,
            (Some((own_index, _)), None) if *has_parent_on_top && own_index + 1 == layers.len() => return,
            (_, None) => format!(
                "`{}` is not a module of any layer; import the item from the module that defines it",
                [&["crate"], *parent, &[name]].concat().join("::")
            ),
        };
        self.violations.push(format!("{file}:{line}: {problem}"));
    }

    /// Returns the index and the name of the layer that contains `module`.
    fn layer(&self, module: &str) -> Option<(usize, &'a str)> {
        let mut layers = self.layering.layers.iter().enumerate();
        layers.find_map(|(index, (name, modules))| modules.contains(&module).then_some((index, *name)))
    }
}

/// Reads the path or `use` tree at the start of `tokens`, and returns the tokens that follow it.
///
/// The path is relative to `module`. Every segment that names an item of the module `parent` is added to `targets`.
fn resolve<'t, 's>(
    tokens: &'t [Token<'s>],
    mut module: Vec<&'t str>,
    parent: &[&str],
    targets: &mut Vec<Token<'s>>,
) -> &'t [Token<'s>] {
    let [first, after @ ..] = tokens else { return tokens };
    let mut rest = after;
    match first.text {
        "{" => {
            while let [next, after @ ..] = rest {
                rest = match next.text {
                    "}" => return after,
                    "," => after,
                    "as" => after.get(1..).unwrap_or_default(),
                    _ => resolve(rest, module.clone(), parent, targets),
                };
            }
            return rest;
        }
        "crate" => module.clear(),
        "super" => _ = module.pop(),
        name => {
            targets.extend((module == parent).then_some(*first));
            module.push(name);
        }
    }
    match rest {
        [Token { text: "::", .. }, after @ ..] => resolve(after, module, parent, targets),
        _ => rest,
    }
}

/// Removes all items, statements and fields that are marked `#[cfg(test)]` or `#[cfg(all(test, ..))]`.
fn without_test_code<'s>(tokens: &[Token<'s>]) -> Vec<Token<'s>> {
    const ATTRIBUTES: [&[&str]; 2] =
        [&["#", "[", "cfg", "(", "test", ")"], &["#", "[", "cfg", "(", "all", "(", "test"]];
    let (mut remaining, mut rest) = (Vec::new(), tokens);
    while let [token, after @ ..] = rest {
        let starts_with = |texts: &&[&str]| rest.iter().take(texts.len()).map(|token| &token.text).eq(*texts);
        if ATTRIBUTES.iter().any(starts_with) {
            rest = skip_item(rest);
        } else {
            remaining.push(*token);
            rest = after;
        }
    }
    remaining
}

/// Returns the tokens that follow the item, statement or field at the start of `tokens`.
fn skip_item<'t, 's>(mut tokens: &'t [Token<'s>]) -> &'t [Token<'s>] {
    // A comma ends a field or a match arm. In an item it only separates generic parameters or bounds.
    let (mut depth, mut is_item) = (0, false);
    while let [token, after @ ..] = tokens {
        match (token.text, depth) {
            (")" | "]" | "}", 0) => break,
            (";", 0) | ("}", 1) => return after,
            (",", 0) if !is_item => return after,
            ("fn" | "impl" | "struct" | "enum" | "trait" | "type" | "const" | "static" | "let", 0) => {
                is_item = true;
            }
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
        tokens = after;
    }
    tokens
}
