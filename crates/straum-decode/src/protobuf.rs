//! Converts Protobuf messages to JSON for people to read. Unlike in Protobuf's own JSON mapping,
//! fields keep the names that the schema gives them, default values are shown, 64-bit integers are
//! numbers, and an `Any` stays packed, because its type is rarely among the schema's imports.

use std::collections::{BTreeMap, HashMap};

use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FileDescriptorProto,
};
use prost_reflect::{
    DynamicMessage, FileDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage,
    SerializeOptions, Value,
};
use protox::Compiler;
use protox::file::{File, FileResolver, GoogleFileResolver};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::client::Sources;
use super::{MAX_DECODED_BYTES, MAX_NAME_BYTES, NameTooLong, PayloadError, json};

/// The file name of the schema itself, which the registry does not store.
const ROOT_FILE: &str = "(schema)";

/// The maximum nesting of messages, as in Protobuf's own parsers.
pub(super) const MAX_DEPTH: usize = 100;

/// Upper estimates of the memory of a decoded message without its fields, and of a decoded field.
const MESSAGE_BYTES: usize = 1024;
const VALUE_BYTES: usize = 128;

/// What each declared field adds to the cost of a message, in bytes. An absent field takes no
/// memory, but printing its default value takes time.
const ABSENT_FIELD_COST: usize = 8;

/// The maximum size of a file with `extend` blocks. The parser copies the name of the extended
/// type into each of their fields.
const MAX_BYTES_WITH_EXTENSIONS: usize = 32 * 1024;

/// The extension ranges that are kept for a message. Each is compared with every field.
const MAX_EXTENSION_RANGES: usize = 8;

pub(super) struct Decoder {
    file: FileDescriptor,
}

impl Decoder {
    pub(super) fn new(sources: Sources) -> Result<Self, protox::Error> {
        let references = sources.references.into_iter();
        let mut files: HashMap<_, _> =
            references.map(|reference| (reference.name, reference.text)).collect();
        files.insert(ROOT_FILE.to_owned(), sources.schema);
        let pool =
            Compiler::with_file_resolver(Files(files)).open_file(ROOT_FILE)?.descriptor_pool();
        let root = pool.get_file_by_name(ROOT_FILE);
        root.map(|file| Self { file }).ok_or_else(|| protox::Error::file_not_found(ROOT_FILE))
    }

    pub(super) fn decode(&self, mut payload: &[u8]) -> Result<String, PayloadError> {
        let descriptor = self.read_message_type(&mut payload).ok_or(PayloadError::Mismatch)?;
        let mut budget = Budget { remaining_bytes: MAX_DECODED_BYTES };
        let mut unmeasured = payload;
        budget.charge_message(Some(&descriptor), &mut unmeasured, 0)?;
        let message = DynamicMessage::decode(descriptor, payload);
        json::to_string(&Message(&message.map_err(|_| PayloadError::Mismatch)?))
    }

    /// Reads the message indexes: a count, and then the path to a possibly nested message type.
    /// An empty path means the first type in the file.
    fn read_message_type(&self, payload: &mut &[u8]) -> Option<MessageDescriptor> {
        let count = read_index(payload)?;
        let first = if count == 0 { 0 } else { read_index(payload)? };
        let mut descriptor = self.file.messages().nth(first)?;
        for _ in 1..count {
            // Some serializers count the types that are generated for maps, and some do not.
            let index = read_index(payload)?;
            let is_declared = |child: &MessageDescriptor| !child.is_map_entry();
            let child = descriptor.child_messages().nth(index).filter(is_declared);
            let declared = || descriptor.child_messages().filter(is_declared).nth(index);
            descriptor = child.or_else(declared)?;
        }
        Some(descriptor)
    }
}

/// Reads a zigzag varint that must not be negative.
fn read_index(payload: &mut &[u8]) -> Option<usize> {
    let zigzag = usize::try_from(decode_varint(payload).ok()?).ok()?;
    zigzag.is_multiple_of(2).then_some(zigzag / 2)
}

/// The sources that a schema can import, by name.
struct Files(HashMap<String, String>);

impl FileResolver for Files {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        if let Ok(well_known) = GoogleFileResolver::new().open_file(name) {
            return Ok(well_known);
        }
        // Registries do not store the files that they consider built in. Those that we lack, such
        // as `confluent/meta.proto`, mostly define options, and can be empty.
        let source = self.0.get(name).map(String::as_str).or_else(|| builtin_source(name));
        let source = source.unwrap_or_default();
        let mut words =
            source.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
        if source.len() > MAX_BYTES_WITH_EXTENSIONS && words.any(|word| word.ends_with("extend")) {
            let reason = "a file with extensions must be at most 32 KiB";
            return Err(protox::Error::new(reason));
        }

        let mut file = FileDescriptorProto::from(File::from_source(name, source)?);
        let prefix_bytes = file.package().len();
        file.options = None;
        file.source_code_info = None;
        file.service.clear();
        simplify(prefix_bytes, &mut file.message_type, &mut file.enum_type, &mut file.extension)
            .map_err(protox::Error::new)?;
        Ok(file.into())
    }
}

/// Returns a file from `builtin_imports.txt`, where a line `== NAME` starts each file.
fn builtin_source(name: &str) -> Option<&'static str> {
    let files = include_str!("builtin_imports.txt").split("\n== ").skip(1);
    let mut sources = files.filter_map(|file| file.split_once('\n'));
    sources.find_map(|(file_name, source)| (file_name == name).then_some(source))
}

/// Removes the options and reserved ranges of the definitions in one scope. Decoding needs none,
/// and evaluating them takes unbounded time and stack. `prefix_bytes` is the length of the scope's
/// name.
fn simplify(
    prefix_bytes: usize,
    messages: &mut [DescriptorProto],
    enums: &mut [EnumDescriptorProto],
    extensions: &mut [FieldDescriptorProto],
) -> Result<(), NameTooLong> {
    check_name_length(prefix_bytes)?;
    for extension in extensions {
        extension.options = None;
        check_name_length(extension.extendee().len())?;
    }
    for enumeration in enums {
        enumeration.options =
            Some(EnumOptions { allow_alias: Some(true), ..EnumOptions::default() });
        enumeration.reserved_range.clear();
        enumeration.value.iter_mut().for_each(|value| value.options = None);
        check_name_length(prefix_bytes + enumeration.name().len())?;
    }
    for message in messages {
        message.options.iter_mut().for_each(|options| options.uninterpreted_option.clear());
        message.field.iter_mut().for_each(|field| field.options = None);
        message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
        message.reserved_range.clear();
        message.extension_range.truncate(MAX_EXTENSION_RANGES);
        message.extension_range.iter_mut().for_each(|range| range.options = None);
        let prefix_bytes = prefix_bytes + message.name().len();
        simplify(
            prefix_bytes,
            &mut message.nested_type,
            &mut message.enum_type,
            &mut message.extension,
        )?;
    }
    Ok(())
}

fn check_name_length(bytes: usize) -> Result<(), NameTooLong> {
    if bytes > MAX_NAME_BYTES { Err(NameTooLong) } else { Ok(()) }
}

/// The bytes of memory that remain for a message. `prost_reflect` has no such limit, and four
/// bytes of input can make it allocate a kilobyte, so the input is measured before it is decoded.
struct Budget {
    remaining_bytes: usize,
}

impl Budget {
    fn charge(&mut self, bytes: usize) -> Result<(), PayloadError> {
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(bytes).ok_or(PayloadError::TooLarge)?;
        Ok(())
    }

    /// Consumes `input` up to its end, or to the end of the current group.
    fn charge_message(
        &mut self,
        descriptor: Option<&MessageDescriptor>,
        input: &mut &[u8],
        depth: usize,
    ) -> Result<(), PayloadError> {
        if depth >= MAX_DEPTH {
            return Err(PayloadError::TooLarge);
        }
        let declared_fields = descriptor.map_or(0, |descriptor| descriptor.fields().len());
        self.charge(MESSAGE_BYTES + declared_fields * ABSENT_FIELD_COST)?;

        while !input.is_empty() {
            self.charge(VALUE_BYTES)?;
            let (number, wire_type) = decode_key(input).map_err(|_| PayloadError::Mismatch)?;
            let kind = descriptor.and_then(|descriptor| field_kind(descriptor, number));
            let mut value = read_value(wire_type, input).ok_or(PayloadError::Mismatch)?;
            let child = kind.as_ref().and_then(Kind::as_message);
            // The decoder reads a length for a map entry, whatever the wire type. It would then see
            // other fields than those that are measured here.
            if wire_type != WireType::LengthDelimited
                && child.is_some_and(MessageDescriptor::is_map_entry)
            {
                return Err(PayloadError::Mismatch);
            }
            match (wire_type, &kind) {
                (WireType::EndGroup, _) if depth > 0 => break,
                (WireType::StartGroup, _) => self.charge_message(child, input, depth + 1)?,
                (WireType::LengthDelimited, Some(Kind::Message(_))) => {
                    self.charge_message(child, &mut value, depth + 1)?;
                }
                (_, None | Some(Kind::String | Kind::Bytes)) => self.charge(value.len())?,
                // A packed field holds up to one value per byte.
                _ => self.charge(value.len().saturating_mul(size_of::<Value>()))?,
            }
        }
        Ok(())
    }
}

fn field_kind(message: &MessageDescriptor, number: u32) -> Option<Kind> {
    let field = message.get_field(number).map(|field| field.kind());
    field.or_else(|| Some(message.get_extension(number)?.kind()))
}

/// Consumes a field's value, and returns its bytes unless it is a varint or a group.
fn read_value<'a>(wire_type: WireType, input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match wire_type {
        WireType::Varint => decode_varint(input).ok().map(|_| 0)?,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(input).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    input.split_off(..length)
}

struct Message<'a>(&'a DynamicMessage);

impl Serialize for Message<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        let descriptor = self.0.descriptor();
        if has_json_form(&descriptor) {
            let options = SerializeOptions::new().stringify_64_bit_integers(false);
            return self.0.serialize_with_options(json, &options);
        }
        let mut object = json.serialize_map(None)?;
        for field in descriptor.fields() {
            if self.0.has_field(&field) || !field.supports_presence() {
                let value = self.0.get_field(&field);
                object
                    .serialize_entry(field.name(), &Field { value: &value, kind: &field.kind() })?;
            }
        }
        for (extension, value) in self.0.extensions() {
            object.serialize_entry(
                extension.json_name(),
                &Field { value, kind: &extension.kind() },
            )?;
        }
        object.end()
    }
}

/// Whether a message is a well-known type with a special JSON form, such as `Timestamp`.
fn has_json_form(descriptor: &MessageDescriptor) -> bool {
    let file = descriptor.parent_file();
    let name =
        file.name().strip_prefix("google/protobuf/").and_then(|name| name.strip_suffix(".proto"));
    matches!(name, Some("timestamp" | "duration" | "struct" | "wrappers" | "field_mask"))
}

/// The value of a field, with the type that names its enum numbers.
struct Field<'a> {
    value: &'a Value,
    kind: &'a Kind,
}

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        let Self { value, kind } = *self;
        match value {
            Value::Bool(boolean) => boolean.serialize(json),
            Value::I32(number) => number.serialize(json),
            Value::I64(number) => number.serialize(json),
            Value::U32(number) => number.serialize(json),
            Value::U64(number) => number.serialize(json),
            Value::F32(number) => json::serialize_float(*number, json),
            Value::F64(number) => json::serialize_float(*number, json),
            Value::String(text) => text.serialize(json),
            Value::Bytes(bytes) => json::serialize_bytes(bytes, json),
            Value::EnumNumber(number) => {
                match kind.as_enum().and_then(|enumeration| enumeration.get_value(*number)) {
                    Some(symbol) => symbol.name().serialize(json),
                    None => number.serialize(json),
                }
            }
            Value::Message(message) => Message(message).serialize(json),
            Value::List(items) => json.collect_seq(items.iter().map(|value| Field { value, kind })),
            Value::Map(entries) => {
                let value_kind =
                    kind.as_message().map(|entry| entry.map_entry_value_field().kind());
                let kind = value_kind.as_ref().unwrap_or(kind);
                let sorted: BTreeMap<_, _> = entries.iter().collect();
                let fields =
                    sorted.into_iter().map(|(key, value)| (key_text(key), Field { value, kind }));
                json.collect_map(fields)
            }
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
