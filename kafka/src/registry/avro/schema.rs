//! Builds a writer's schema from its texts, as leniently as Confluent's clients do.
//!
//! The parser of `apache_avro` validates names and defaults, although neither affects the encoding. So the schema is
//! assembled here, and each named type gets a generated name. A referenced type is defined where it is first used.

use std::collections::{BTreeMap, HashMap};

use apache_avro::Schema;
use apache_avro::schema::{
    ArraySchema, EnumSchema, MapSchema, Name, RecordField, RecordSchema, UnionSchema, UuidSchema,
};
use serde_json::{Value, json};

use crate::registry::client::Sources;

const MAX_DEPTH: usize = 256;
const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

pub(in crate::registry) struct AvroSchema {
    pub(super) root: Schema,
    /// The schema with strings in place of UUIDs, if it has any. Java's clients accept any text as a UUID.
    pub(super) without_uuids: Option<Schema>,
    /// The full names, by generated name. A record that has none only wraps a branch of a union.
    names: HashMap<Name, String>,
    /// Whether a union selects a named type. A type that is merely optional does not count.
    pub(in crate::registry) has_named_branches: bool,
}

impl AvroSchema {
    pub(in crate::registry) fn parse(sources: &Sources) -> Result<Self, String> {
        let parse = |text: &str| serde_json::from_str::<Value>(text).map_err(|error| error.to_string());
        let json = parse(&sources.root)?;
        let references = sources.references.iter().map(|(_, text)| parse(text));
        let references = references.collect::<Result<Vec<_>, _>>()?;
        let mut definitions = Definitions::new();
        for schema in std::iter::once(&json).chain(&references) {
            collect_definitions(schema, "", &mut definitions);
        }
        for ((name, _), schema) in sources.references.iter().zip(&references) {
            definitions.entry(name.clone()).or_insert((schema, String::new()));
        }

        let mut builder = Builder { definitions: definitions.clone(), ..Builder::default() };
        let root = builder.build(&json, "", 0)?;
        let mut lenient = Builder { definitions, ignores_uuids: true, ..Builder::default() };
        let without_uuids = builder.has_uuids.then(|| lenient.build(&json, "", 0)).transpose()?;
        let has_named_branches = builder.has_named_branches
            || matches!(&root, Schema::Union(union) if has_named_type(union.variants()));
        Ok(Self { root, without_uuids, names: builder.names, has_named_branches })
    }

    /// Returns the full name of a part of this schema.
    pub(super) fn name_of(&self, part: &Schema) -> Option<&str> {
        self.names.get(part.name()?).map(String::as_str)
    }
}

/// The definition of each named type with its enclosing namespace, by full name.
type Definitions<'a> = HashMap<String, (&'a Value, String)>;

/// The JSON parser limits the depth.
fn collect_definitions<'a>(json: &'a Value, namespace: &str, definitions: &mut Definitions<'a>) {
    let name = defined_name(json, namespace);
    if let Some(name) = &name {
        definitions.entry(name.clone()).or_insert((json, namespace.to_owned()));
    }
    let fields = list(json, "fields").unwrap_or_default().iter().filter_map(|field| field.get("type"));
    let inner = ["type", "items", "values"].into_iter().filter_map(|key| json.get(key));
    for part in json.as_array().into_iter().flatten().chain(fields).chain(inner) {
        collect_definitions(part, name.as_deref().map_or(namespace, namespace_of), definitions);
    }
}

/// Returns the full name if `json` defines a named type.
fn defined_name(json: &Value, namespace: &str) -> Option<String> {
    let is_named = matches!(text(json, "type"), Ok("record" | "error" | "enum" | "fixed"));
    let name = text(json, "name").ok().filter(|_| is_named)?;
    Some(full_name(name, text(json, "namespace").unwrap_or(namespace)))
}

fn full_name(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.trim_start_matches('.').to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

fn namespace_of(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(namespace, _)| namespace)
}

#[derive(Default)]
struct Builder<'a> {
    definitions: Definitions<'a>,
    ignores_uuids: bool,
    /// The generated names, by the address of the definition. Two references can define a name differently.
    built: HashMap<*const Value, Name>,
    names: HashMap<Name, String>,
    generated: usize,
    has_uuids: bool,
    has_named_branches: bool,
}

impl Builder<'_> {
    fn build(&mut self, json: &Value, namespace: &str, depth: usize) -> Result<Schema, String> {
        if depth > MAX_DEPTH {
            return Err("it is nested too deeply".to_owned());
        }
        let depth = depth + 1;
        let kind = match json {
            Value::String(name) => return self.resolve(name, namespace, depth),
            Value::Array(branches) => return self.union(branches, namespace, depth),
            _ => member(json, "type")?,
        };
        let attributes = BTreeMap::new();
        let base = match (defined_name(json, namespace), kind.as_str()) {
            (Some(name), _) => self.define(json, &name, depth)?,
            (None, Some("array")) => {
                let items = Box::new(self.build(member(json, "items")?, namespace, depth)?);
                Schema::Array(ArraySchema { items, attributes })
            }
            (None, Some("map")) => {
                let types = Box::new(self.build(member(json, "values")?, namespace, depth)?);
                Schema::Map(MapSchema { types, attributes })
            }
            (None, _) => self.build(kind, namespace, depth)?,
        };
        Ok(self.logical_type(json, &base).unwrap_or(base))
    }

    fn resolve(&mut self, name: &str, namespace: &str, depth: usize) -> Result<Schema, String> {
        if PRIMITIVES.contains(&name) {
            return Schema::parse(&Value::from(name)).map_err(|error| error.to_string());
        }
        let found = self.definitions.get(&full_name(name, namespace)).or_else(|| self.definitions.get(name));
        let (json, namespace) = found.cloned().ok_or_else(|| format!("the type {name:?} is not defined"))?;
        self.build(json, &namespace, depth)
    }

    fn define(&mut self, json: &Value, full_name: &str, depth: usize) -> Result<Schema, String> {
        if let Some(name) = self.built.get(&std::ptr::from_ref(json)) {
            return Ok(Schema::Ref { name: name.clone() });
        }
        let name = self.generate_name()?;
        self.built.insert(std::ptr::from_ref(json), name.clone());
        self.names.insert(name.clone(), full_name.to_owned());
        match text(json, "type")? {
            "fixed" => {
                Schema::parse(&json!({"type": "fixed", "name": name.name(), "size": json.get("size")}))
                    .map_err(|error| error.to_string())
            }
            "enum" => {
                let symbols = serde_json::from_value(member(json, "symbols")?.clone());
                let symbols = symbols.map_err(|_| format!("the symbols of {full_name:?} are not strings"))?;
                let attributes = BTreeMap::new();
                Ok(Schema::Enum(EnumSchema {
                    name,
                    aliases: None,
                    doc: None,
                    symbols,
                    default: None,
                    attributes,
                }))
            }
            _ => {
                let mut fields = Vec::new();
                for json in list(json, "fields")? {
                    let schema = self.build(member(json, "type")?, namespace_of(full_name), depth)?;
                    fields.push(field(text(json, "name")?, schema, json.get("default").cloned()));
                }
                Ok(record(name, fields))
            }
        }
    }

    fn union(&mut self, json: &[Value], namespace: &str, depth: usize) -> Result<Schema, String> {
        let mut union = UnionSchema::builder();
        for branch in json {
            let branch = self.build(branch, namespace, depth)?;
            // Python's client allows two branches of one kind. A record with one field has that field's encoding.
            if union.variant(branch.clone()).is_err() {
                let wrapper = record(self.generate_name()?, vec![field("", branch, None)]);
                union.variant(wrapper).map_err(|error| error.to_string())?;
            }
        }
        let union = union.build();
        let is_optional = matches!(union.variants(), [Schema::Null, _] | [_, Schema::Null]);
        self.has_named_branches |= !is_optional && has_named_type(union.variants());
        Ok(Schema::Union(union))
    }

    /// Returns `None` unless `json` has a logical type that applies to `base`.
    fn logical_type(&mut self, json: &Value, base: &Schema) -> Option<Schema> {
        let may_apply =
            matches!(base, Schema::Int | Schema::Long | Schema::Bytes | Schema::String | Schema::Fixed(_));
        let logical_type = json.get("logicalType").filter(|_| may_apply)?;
        let scale = json.get("scale").cloned().unwrap_or_else(|| Value::from(0));
        let precision = json.get("precision");
        let json = json!({"type": base, "logicalType": logical_type, "precision": precision, "scale": scale});
        let schema = Schema::parse(&json).ok()?;
        let is_uuid = matches!(schema, Schema::Uuid(UuidSchema::String | UuidSchema::Bytes));
        self.has_uuids |= is_uuid;
        (!is_uuid || !self.ignores_uuids).then_some(schema)
    }

    fn generate_name(&mut self) -> Result<Name, String> {
        self.generated += 1;
        Name::new(format!("T{}", self.generated)).map_err(|error| error.to_string())
    }
}

fn has_named_type(branches: &[Schema]) -> bool {
    branches.iter().any(|branch| branch.name().is_some())
}

fn record(name: Name, fields: Vec<RecordField>) -> Schema {
    Schema::Record(RecordSchema {
        name,
        aliases: None,
        doc: None,
        fields,
        lookup: BTreeMap::new(),
        attributes: BTreeMap::new(),
    })
}

fn field(name: &str, schema: Schema, default: Option<Value>) -> RecordField {
    let aliases = Vec::new();
    let custom_attributes = BTreeMap::new();
    RecordField { name: name.to_owned(), doc: None, aliases, default, schema, custom_attributes }
}

fn member<'a>(json: &'a Value, key: &str) -> Result<&'a Value, String> {
    json.get(key).ok_or_else(|| format!("an attribute `{key}` is missing"))
}

fn text<'a>(json: &'a Value, key: &str) -> Result<&'a str, String> {
    member(json, key)?.as_str().ok_or_else(|| format!("an attribute `{key}` is not a string"))
}

fn list<'a>(json: &'a Value, key: &str) -> Result<&'a [Value], String> {
    member(json, key)?
        .as_array()
        .map(Vec::as_slice)
        .ok_or_else(|| format!("an attribute `{key}` is not an array"))
}
