//! Compiles a Protobuf schema with its imports, and reads its messages.

use std::collections::HashMap;
use std::io;

use base64::prelude::{BASE64_STANDARD, Engine};
use protox::file::{ChainFileResolver, DescriptorSetFileResolver, File, GoogleFileResolver};
use protox::prost::Message;
use protox::prost::encoding::decode_varint;
use protox::prost_reflect::prost_types::field_descriptor_proto::Type;
use protox::prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    UninterpretedOption,
};
use protox::prost_reflect::{DescriptorPool, DynamicMessage};

use super::client::Sources;

/// The files in `google/type` and `confluent`, for which Confluent's serializers register no reference.
/// `tests/data/registry/known_types.py` generates their descriptors.
const KNOWN_TYPES: &[u8] = include_bytes!("protobuf/known_types.binpb");

const ROOT_FILE: &str = "__schema__.proto";

pub(super) struct ProtobufSchema {
    pool: DescriptorPool,
    /// If the schema uses `Any`: the same types, with an ordinary message in its place.
    with_opaque_any: Option<DescriptorPool>,
    /// The full names of the messages, by the indexes that precede a payload.
    names: HashMap<Vec<u64>, String>,
}

impl ProtobufSchema {
    pub(super) fn parse(sources: &Sources) -> Result<Self, String> {
        Self::compile(sources).map_err(|error| error.to_string())
    }

    fn compile(sources: &Sources) -> Result<Self, protox::Error> {
        let root = parse_file(ROOT_FILE, &sources.root)?;
        let references = sources.references.iter().map(|(name, text)| parse_file(name, text));
        let references = references.collect::<Result<Vec<_>, _>>()?;
        // Java's clients let a file without messages stand for the file that it imports.
        let main = references.iter().find(|reference| {
            root.file.message_type.is_empty() && root.file.dependency == [reference.file.name()]
        });
        let names = main.unwrap_or(&root).names.clone();

        let file = references.into_iter().chain([root]).map(|parsed| parsed.file).collect();
        let mut resolver = ChainFileResolver::new();
        resolver.add(DescriptorSetFileResolver::new(FileDescriptorSet { file }));
        resolver.add(GoogleFileResolver::new());
        resolver.add(DescriptorSetFileResolver::decode(KNOWN_TYPES).map_err(protox::Error::new)?);
        let mut compiler = protox::Compiler::with_file_resolver(resolver);
        compiler.open_file(ROOT_FILE)?;
        let pool = compiler.descriptor_pool();
        Ok(Self { with_opaque_any: with_opaque_any(&pool), pool, names })
    }

    /// Removes the message indexes from the start of `bytes`, and returns the name that they select.
    pub(super) fn take_name(&self, bytes: &mut &[u8]) -> Option<&str> {
        // An odd zigzag integer is negative.
        let mut next =
            || decode_varint(&mut *bytes).ok().filter(|zigzag| zigzag & 1 == 0).map(|zigzag| zigzag >> 1);
        let indexes: Vec<u64> = match next()? {
            0 => vec![0],
            count => (0..count).map(|_| next()).collect::<Option<_>>()?,
        };
        self.names.get(&indexes).map(String::as_str)
    }

    pub(super) fn read(&self, name: &str, bytes: &[u8]) -> Option<DynamicMessage> {
        let decode =
            |pool: &DescriptorPool| DynamicMessage::decode(pool.get_message_by_name(name)?, bytes).ok();
        let message = decode(&self.pool)?;
        match &self.with_opaque_any {
            // An `Any` has no JSON form unless the schema defines the type of its content.
            Some(pool) if serde_json::to_writer(io::sink(), &message).is_err() => decode(pool),
            _ => Some(message),
        }
    }
}

struct ParsedFile {
    file: FileDescriptorProto,
    names: HashMap<Vec<u64>, String>,
}

/// Parses source code, or the descriptor in base64 that some clients register.
fn parse_file(name: &str, text: &str) -> Result<ParsedFile, protox::Error> {
    let bytes = BASE64_STANDARD.decode(text).ok();
    let descriptor = bytes.and_then(|bytes| FileDescriptorProto::decode(bytes.as_slice()).ok());
    let is_source = descriptor.is_none();
    let mut file = match descriptor {
        Some(file) => FileDescriptorProto { name: Some(name.to_owned()), ..file },
        None => File::from_source(name, text)?.file_descriptor_proto().clone(),
    };
    remove_custom_options(&mut file);

    let mut names = HashMap::new();
    let mut scopes = vec![(Vec::new(), file.package().to_owned(), &file.message_type, &file.extension)];
    while let Some((path, scope, messages, fields)) = scopes.pop() {
        let declared = messages.iter().filter(|message| !is_source || !is_generated(message, fields));
        for (index, message) in (0_u64..).zip(declared) {
            let path: Vec<u64> = path.iter().copied().chain([index]).collect();
            let name = format!("{scope}.{}", message.name()).trim_start_matches('.').to_owned();
            names.insert(path.clone(), name.clone());
            scopes.push((path, name, &message.nested_type, &message.field));
        }
    }
    Ok(ParsedFile { file, names })
}

/// Returns whether the parser has added `message` for a map or a group. The option of a map entry that the source
/// spells out is not interpreted yet.
fn is_generated(message: &DescriptorProto, fields: &[FieldDescriptorProto]) -> bool {
    message.options.as_ref().is_some_and(|options| options.map_entry())
        || fields.iter().any(|field| field.r#type() == Type::Group && field.type_name() == message.name())
}

/// Java's clients accept options whose definitions are not imported. No custom option affects the encoding.
fn remove_custom_options(file: &mut FileDescriptorProto) {
    fn retain_standard(options: &mut Vec<UninterpretedOption>) {
        options.retain(|option| option.name.iter().all(|part| !part.is_extension));
    }
    fn in_field(field: &mut FieldDescriptorProto) {
        field.options.iter_mut().for_each(|options| retain_standard(&mut options.uninterpreted_option));
    }
    fn in_enum(definition: &mut EnumDescriptorProto) {
        definition.options.iter_mut().for_each(|options| retain_standard(&mut options.uninterpreted_option));
        definition.value.iter_mut().for_each(|value| value.options = None);
    }
    file.options = None;
    file.source_code_info = None;
    file.service.clear();
    file.extension.iter_mut().for_each(in_field);
    file.enum_type.iter_mut().for_each(in_enum);
    for_each_message(file, |message| {
        message.options.iter_mut().for_each(|options| retain_standard(&mut options.uninterpreted_option));
        message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
        message.field.iter_mut().chain(&mut message.extension).for_each(in_field);
        message.enum_type.iter_mut().for_each(in_enum);
    });
}

/// The conversion to JSON recognizes `Any` by its name, so the fields get a copy of it with another name.
fn with_opaque_any(pool: &DescriptorPool) -> Option<DescriptorPool> {
    let any = pool.get_message_by_name("google.protobuf.Any")?;
    let mut files: Vec<FileDescriptorProto> = pool.file_descriptor_protos().cloned().collect();
    for file in &mut files {
        if file.name() == any.parent_file().name() {
            let name = Some("OpaqueAny".to_owned());
            file.message_type.push(DescriptorProto { name, ..any.descriptor_proto().clone() });
        }
        for_each_message(file, |message| {
            for field in message.field.iter_mut().filter(|field| field.type_name() == ".google.protobuf.Any")
            {
                field.type_name = Some(".google.protobuf.OpaqueAny".to_owned());
            }
        });
    }
    DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: files }).ok()
}

fn for_each_message(file: &mut FileDescriptorProto, change: impl Fn(&mut DescriptorProto)) {
    let mut messages: Vec<&mut DescriptorProto> = file.message_type.iter_mut().collect();
    while let Some(message) = messages.pop() {
        change(&mut *message);
        messages.extend(&mut message.nested_type);
    }
}
