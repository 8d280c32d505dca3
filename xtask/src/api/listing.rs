//! Turns a crate's rustdoc JSON into lines, each of which a program may rely on.
//!
//! Some additions break programs too: a variant of an exhaustive enum, a field of an exhaustive struct, a trait method without
//! a default body. So each of those sets is one line, which changes when something is added.
//!
//! The JSON is read without a schema, because its version changes with nearly every Rust release, and these parts rarely do.
#![allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null for a missing member")]

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};
use serde_json::Value;

use super::render::{Renderer, list, tagged, text};

/// The other auto traits are unstable, and differ between compilers.
const AUTO_TRAITS: [&str; 5] = ["Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"];

pub(super) fn from_file(file: &Path) -> Result<BTreeSet<String>> {
    let json: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    let mut listing = Listing { json: &json, render: Renderer::new(&json), lines: BTreeSet::new() };
    let root = listing.item(&json["root"]);
    listing.visit(text(&root["name"]), root)?;
    Ok(listing.lines)
}

struct Listing<'a> {
    json: &'a Value,
    render: Renderer<'a>,
    lines: BTreeSet<String>,
}

impl<'a> Listing<'a> {
    /// Null for an item that is private, hidden or in another crate.
    fn item(&self, id: &Value) -> &'a Value {
        &self.json["index"][id.to_string()]
    }

    fn items(&self, ids: &Value) -> Vec<&'a Value> {
        list(ids).iter().map(|id| self.item(id)).filter(|item| !item.is_null()).collect()
    }

    fn add(&mut self, path: &str, promise: &str) {
        self.lines.insert(format!("{path} {promise}"));
    }

    fn visit(&mut self, path: &str, item: &'a Value) -> Result<()> {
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
                if is_exhaustive(item) && inner["has_stripped_variants"] == false {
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
            _ => bail!("{path} is a `{kind}`, which the listing does not know yet"),
        }
        for implementation in self.items(&inner["impls"]) {
            self.implementation(path, &implementation["inner"]["impl"]);
        }
        Ok(())
    }

    /// Follows re-exports, so that an item is listed under each path that users can write, wherever it is defined.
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
                _ => self.visit(&path, target)?,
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
        // A blanket implementation is listed once, under its trait, or belongs to another crate.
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
            // Their bounds mirror private fields.
            if AUTO_TRAITS.contains(&name.as_str()) {
                self.add(path, &format!("impl {name}"));
            }
        } else if !matches!(name.as_str(), "StructuralPartialEq" | "TrivialClone") {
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
