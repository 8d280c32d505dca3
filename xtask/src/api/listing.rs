//! Turns a crate's rustdoc JSON into a listing. Each line is one promise that a program may rely on.
//!
//! Some additions break programs too: a variant of an exhaustive enum, a field of an exhaustive struct, or a trait
//! method without a default body, even if it is hidden. Each of those sets is therefore listed as one line, which
//! changes when a member is added.
//!
//! The JSON is read without a schema, because its format version changes with nearly every Rust release, while the
//! parts that are used here rarely do.
#![allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null for a missing member")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail};
use serde_json::Value;

use super::render::{Renderer, list, tagged, text};

/// The stable auto traits. The others differ between compiler versions.
const AUTO_TRAITS: [&str; 5] = ["Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"];

/// The public API of one or more crates.
#[derive(Default)]
pub(super) struct Listing {
    /// Each line has the path of an item, a space, and a promise about the item.
    pub(super) lines: BTreeSet<String>,
    /// Maps the name of each type or trait that is re-exported as `pub use New as Old` to the name `Old`.
    aliases: BTreeMap<String, String>,
}

impl Listing {
    /// Adds the crate that a rustdoc JSON file describes.
    pub(super) fn add_crate(&mut self, file: &Path) -> Result<()> {
        let json: Value = serde_json::from_slice(&std::fs::read(file)?)?;
        let mut visitor = CrateVisitor { json: &json, render: Renderer::new(&json), listing: self };
        let root = visitor.item(&json["root"]);
        visitor.visit(text(&root["name"]), root)
    }

    /// Replaces the names of renamed types in a line's promise with their aliases, for comparing lines.
    ///
    /// Signatures show the name under which a type is defined. Without this step, renaming a type would change
    /// every line that mentions it, although `pub use New as Old` keeps programs compiling.
    pub(super) fn normalize(&self, line: &str) -> String {
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let (path, promise) = line.split_once(' ').unwrap_or((line, ""));
        let mut normalized = format!("{path} ");
        for part in promise.split_inclusive(is_separator) {
            let (name, separator) = part.split_at(part.trim_end_matches(is_separator).len());
            normalized.extend([self.aliases.get(name).map_or(name, String::as_str), separator]);
        }
        normalized
    }
}

/// Walks the items of one crate, and adds their promises to a listing.
struct CrateVisitor<'a> {
    json: &'a Value,
    render: Renderer<'a>,
    listing: &'a mut Listing,
}

impl<'a> CrateVisitor<'a> {
    /// Returns the item with this ID, or null if the item is private or belongs to another crate.
    fn item(&self, id: &Value) -> &'a Value {
        &self.json["index"][id.to_string()]
    }

    fn items(&self, ids: &Value) -> Vec<&'a Value> {
        list(ids).iter().map(|id| self.item(id)).filter(|item| !item.is_null()).collect()
    }

    fn add(&mut self, path: &str, promise: &str) {
        self.listing.lines.insert(format!("{path} {promise}"));
    }

    fn visit(&mut self, path: &str, item: &'a Value) -> Result<()> {
        if path.contains("::__private") {
            return Ok(());
        }
        let (kind, inner) = tagged(&item["inner"]);
        let (parameters, bounds) = self.render.generics(&inner["generics"]);
        match kind {
            "module" => self.members(path, &inner["items"])?,
            "struct" | "variant" => {
                self.add(path, &format!("{kind}{parameters}{bounds}"));
                self.fields(path, item, &inner["kind"]);
            }
            "enum" => {
                self.add(path, &format!("enum{parameters}{bounds}"));
                self.members(path, &inner["variants"])?;
                if is_exhaustive(item) {
                    self.add(
                        path,
                        &format!("variants are exactly {}", names(self.items(&inner["variants"]))),
                    );
                }
            }
            "trait" => self.visit_trait(path, inner)?,
            "function" => {
                self.add(path, &self.render.function(inner));
                if inner["header"]["is_const"] == true {
                    self.add(path, "const fn");
                }
            }
            "constant" | "assoc_const" | "static" => {
                self.add(path, &format!("const {}", self.render.ty(&inner["type"])))
            }
            "type_alias" => self.add(path, &format!("type{parameters} = {}", self.render.ty(&inner["type"]))),
            "assoc_type" => {
                self.add(path, &format!("type{parameters}: {}", self.render.bounds(&inner["bounds"])))
            }
            "macro" | "proc_macro" | "extern_crate" => self.add(path, kind),
            _ => bail!("{path} is a `{kind}`, which the API listing does not support yet"),
        }
        for implementation in self.items(&inner["impls"]) {
            self.implementation(path, &implementation["inner"]["impl"]);
        }
        Ok(())
    }

    /// Visits the members of a module, enum or trait. It follows re-exports, so that an item is listed under every
    /// path that users can write, wherever the item is defined.
    fn members(&mut self, parent: &str, ids: &Value) -> Result<()> {
        for member in self.items(ids) {
            let ("use", import) = tagged(&member["inner"]) else {
                self.visit(&format!("{parent}::{}", text(&member["name"])), member)?;
                continue;
            };
            let (path, target) = (format!("{parent}::{}", text(&import["name"])), self.item(&import["id"]));
            match tagged(&target["inner"]) {
                ("module", module) if import["is_glob"] == true => self.members(parent, &module["items"])?,
                _ if target["crate_id"] != 0 => self.add(&path, "re-export"),
                (kind, _) => {
                    let (name, alias) = (text(&target["name"]), text(&import["name"]));
                    if name != alias && matches!(kind, "struct" | "enum" | "trait" | "type_alias") {
                        self.listing.aliases.insert(name.to_owned(), alias.to_owned());
                    }
                    self.visit(&path, target)?;
                }
            }
        }
        Ok(())
    }

    fn fields(&mut self, path: &str, item: &Value, shape: &Value) {
        let (kind, content) = tagged(shape);
        let ids = if kind == "tuple" { content } else { &content["fields"] };
        let fields = self.items(ids);
        for field in &fields {
            let ty = self.render.ty(&field["inner"]["struct_field"]);
            self.add(&format!("{path}::{}", text(&field["name"])), &format!("field {ty}"));
        }
        if is_exhaustive(item) && content["has_stripped_fields"] != true && fields.len() == list(ids).len() {
            self.add(path, &format!("fields are exactly {}", names(fields)));
        }
    }

    fn visit_trait(&mut self, path: &str, inner: &Value) -> Result<()> {
        let (parameters, bounds) = self.render.generics(&inner["generics"]);
        self.add(path, &format!("trait{parameters}: {}{bounds}", self.render.bounds(&inner["bounds"])));
        if inner["is_dyn_compatible"] == true {
            self.add(path, "dyn-compatible");
        }
        let is_required = |item: &&Value| match tagged(&item["inner"]) {
            ("function", function) => function["has_body"] == false,
            ("assoc_type", alias) => alias["type"].is_null(),
            (_, constant) => constant["value"].is_null(),
        };
        self.add(
            path,
            &format!(
                "requires exactly {}",
                names(self.items(&inner["items"]).into_iter().filter(is_required))
            ),
        );
        for implementation in self.items(&inner["implementations"]) {
            self.implementation(path, &implementation["inner"]["impl"]);
        }
        self.members(path, &inner["items"])
    }

    fn implementation(&mut self, path: &str, inner: &Value) {
        // A blanket implementation is listed once under its trait, unless it belongs to another crate.
        if !inner["blanket_impl"].is_null() || inner["is_negative"] == true {
            return;
        }
        let (parameters, bounds) = self.render.generics(&inner["generics"]);
        let target = self.render.ty(&inner["for"]);
        if inner["trait"].is_null() {
            let context = if target.contains('<') {
                format!(" in impl{parameters} {target}{bounds}")
            } else {
                String::new()
            };
            return self.inherent(path, &context, inner);
        }
        let name = self.render.path(&inner["trait"]);
        if inner["is_synthetic"] == true {
            // The bounds of an auto trait implementation mirror private fields, so they are not listed.
            if AUTO_TRAITS.contains(&name.as_str()) {
                self.add(path, &format!("impl {name}"));
            }
        } else if !matches!(name.as_str(), "StructuralPartialEq" | "TrivialClone") {
            // An unconditional implementation keeps the promise of an automatic one.
            if AUTO_TRAITS.contains(&name.as_str()) && parameters.is_empty() && bounds.is_empty() {
                self.add(path, &format!("impl {name}"));
            }
            let header = format!("impl{parameters} {name} for {target}{bounds}");
            for item in self.items(&inner["items"]) {
                if let ("assoc_type", alias) = tagged(&item["inner"]) {
                    self.add(
                        path,
                        &format!(
                            "{header} with {} = {}",
                            text(&item["name"]),
                            self.render.ty(&alias["type"])
                        ),
                    );
                }
            }
            self.add(path, &header);
        }
    }

    fn inherent(&mut self, path: &str, context: &str, implementation: &Value) {
        for item in self.items(&implementation["items"]) {
            let (path, (kind, inner)) = (format!("{path}::{}", text(&item["name"])), tagged(&item["inner"]));
            let promise = if kind == "function" {
                self.render.function(inner)
            } else {
                format!("const {}", self.render.ty(&inner["type"]))
            };
            self.add(&path, &(promise + context));
            if inner["header"]["is_const"] == true {
                self.add(&path, "const fn");
            }
        }
    }
}

fn is_exhaustive(item: &Value) -> bool {
    !item["attrs"].to_string().contains("non_exhaustive")
}

fn names<'v>(items: impl IntoIterator<Item = &'v Value>) -> String {
    let names: BTreeSet<_> = items.into_iter().map(|item| text(&item["name"])).collect();
    format!("{{{}}}", Vec::from_iter(names).join(", "))
}
