//! Renders the types, bounds and signatures in rustdoc's JSON in a syntax close to Rust's.
//!
//! Argument names, the modules in a type's path, and lifetimes other than `'static` are left out. They change when
//! code is moved or tidied up, without affecting programs.
#![allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null for a missing member")]

use serde_json::Value;

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the variant name and the content of a serialized enum.
pub(super) fn tagged(value: &Value) -> (&str, &Value) {
    let first = value.as_object().and_then(|object| object.iter().next());
    first.map_or((text(value), &Value::Null), |(tag, content)| (tag, content))
}

/// Joins the non-empty parts and encloses them in `open` and `close`. Returns an empty string if all parts are empty.
fn join(open: &str, parts: impl Iterator<Item = String>, separator: &str, close: &str) -> String {
    let parts: Vec<_> = parts.filter(|part| !part.is_empty()).collect();
    if parts.is_empty() { String::new() } else { format!("{open}{}{close}", parts.join(separator)) }
}

fn lifetime(name: &Value) -> String {
    if name == "'static" { text(name).to_owned() } else { String::new() }
}

pub(super) struct Renderer<'a> {
    paths: &'a Value,
}

impl<'a> Renderer<'a> {
    pub(super) fn new(json: &'a Value) -> Self {
        Self { paths: &json["paths"] }
    }

    pub(super) fn ty(&self, ty: &Value) -> String {
        match tagged(ty) {
            ("resolved_path", path) => self.path(path),
            ("generic" | "primitive", name) => text(name).to_owned(),
            ("tuple", types) => format!("({})", self.types(list(types).iter())),
            ("slice", element) => format!("[{}]", self.ty(element)),
            ("array", array) => format!("[{}; {}]", self.ty(&array["type"]), text(&array["len"])),
            ("borrowed_ref", reference) => {
                let mutable = if reference["is_mutable"] == true { "mut" } else { "" };
                let parts =
                    [lifetime(&reference["lifetime"]), mutable.to_owned(), self.ty(&reference["type"])];
                join("&", parts.into_iter(), " ", "")
            }
            ("impl_trait", bounds) => format!("impl {}", self.bounds(bounds)),
            ("dyn_trait", object) => {
                let traits = list(&object["traits"]).iter().map(|bound| self.path(&bound["trait"]));
                join("dyn ", traits.chain([lifetime(&object["lifetime"])]), " + ", "")
            }
            ("function_pointer", pointer) => format!("fn{}", self.signature(&pointer["sig"])),
            ("qualified_path", path) => format!("{}::{}", self.ty(&path["self_type"]), text(&path["name"])),
            (other, _) => format!("<{other}>"),
        }
    }

    fn types<'v>(&self, types: impl Iterator<Item = &'v Value>) -> String {
        join("", types.map(|ty| self.ty(ty)), ", ", "")
    }

    /// Renders a path by the name under which the item is defined, even if it was imported under another name.
    pub(super) fn path(&self, path: &Value) -> String {
        let defined = list(&self.paths[path["id"].to_string()]["path"]).last().map(text);
        let name = defined.or_else(|| text(&path["path"]).rsplit("::").next()).unwrap_or_default();
        format!("{name}{}", self.arguments(&path["args"]))
    }

    fn arguments(&self, arguments: &Value) -> String {
        let (kind, arguments) = tagged(arguments);
        if kind == "parenthesized" {
            return format!(
                "({}){}",
                self.types(list(&arguments["inputs"]).iter()),
                self.output(&arguments["output"])
            );
        }
        let argument = |argument| match tagged(argument) {
            ("type", ty) => self.ty(ty),
            ("lifetime", name) => lifetime(name),
            (_, constant) => text(&constant["expr"]).to_owned(),
        };
        let constraint = |constraint: &Value| match tagged(&constraint["binding"]) {
            ("equality", term) => format!("{} = {}", text(&constraint["name"]), self.ty(&term["type"])),
            (_, bounds) => format!("{}: {}", text(&constraint["name"]), self.bounds(bounds)),
        };
        let constraints = list(&arguments["constraints"]).iter().map(constraint);
        join("<", list(&arguments["args"]).iter().map(argument).chain(constraints), ", ", ">")
    }

    /// Renders bounds in sorted order, because their order in the source has no meaning.
    pub(super) fn bounds(&self, bounds: &Value) -> String {
        let bound = |bound| match tagged(bound) {
            ("trait_bound", bound) if bound["modifier"] == "maybe" => {
                format!("?{}", self.path(&bound["trait"]))
            }
            ("trait_bound", bound) => self.path(&bound["trait"]),
            (_, name) => lifetime(name),
        };
        let mut bounds: Vec<_> = list(bounds).iter().map(bound).collect();
        bounds.sort();
        join("", bounds.into_iter(), " + ", "")
    }

    /// Returns the generic parameters, and a `where` clause with all bounds, wherever they were written.
    pub(super) fn generics(&self, generics: &Value) -> (String, String) {
        let bounded =
            |name: &str, bounds| join(&format!("{name}: "), [self.bounds(bounds)].into_iter(), "", "");
        let (mut names, mut clauses) = (Vec::new(), Vec::new());
        for parameter in list(&generics["params"]) {
            let (name, (kind, inner)) = (text(&parameter["name"]), tagged(&parameter["kind"]));
            // An `impl Trait` argument is rendered as part of the signature.
            if kind == "lifetime" || inner["is_synthetic"] == true {
                continue;
            }
            let default = &inner["default"];
            names.push(if default.is_object() {
                format!("{name} = {}", self.ty(default))
            } else {
                name.to_owned()
            });
            clauses.push(bounded(name, &inner["bounds"]));
        }
        for predicate in
            list(&generics["where_predicates"]).iter().map(|predicate| &predicate["bound_predicate"])
        {
            clauses.push(bounded(&self.ty(&predicate["type"]), &predicate["bounds"]));
        }
        clauses.sort();
        (join("<", names.into_iter(), ", ", ">"), join(" where ", clauses.into_iter(), ", ", ""))
    }

    pub(super) fn function(&self, function: &Value) -> String {
        let (parameters, bounds) = self.generics(&function["generics"]);
        let asynchronous = if function["header"]["is_async"] == true { "async " } else { "" };
        format!("{asynchronous}fn{parameters}{}{bounds}", self.signature(&function["sig"]))
    }

    fn signature(&self, signature: &Value) -> String {
        let input = |input: &Value| {
            format!("{}{}", if input[0] == "self" { "self: " } else { "" }, self.ty(&input[1]))
        };
        let inputs = join("", list(&signature["inputs"]).iter().map(input), ", ", "");
        format!("({inputs}){}", self.output(&signature["output"]))
    }

    fn output(&self, ty: &Value) -> String {
        if ty.is_null() { String::new() } else { format!(" -> {}", self.ty(ty)) }
    }
}
