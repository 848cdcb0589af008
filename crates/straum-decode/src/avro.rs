//! Converts Avro data to JSON for people to read. Unlike in Avro's own JSON encoding, a union is
//! just its value, bytes are Base64, and logical types are formatted.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Once;
use std::time::{Duration, UNIX_EPOCH};

use apache_avro::error::Details;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{NamesRef, ResolvedSchema};
use apache_avro::types::Value;
use apache_avro::{BigDecimal, Schema, util};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};

use super::client::Sources;
use super::{MAX_DECODED_BYTES, MAX_NAME_BYTES, NameTooLong, PayloadError, json};

// Units of time, in nanoseconds.
const NANO: i128 = 1;
const MICRO: i128 = 1_000;
const MILLI: i128 = 1_000_000;
const SECOND: i128 = 1_000_000_000;
const DAY: i128 = 86_400 * SECOND;

/// The period after which the Gregorian calendar repeats.
const FOUR_CENTURIES: i128 = 146_097 * DAY;

/// The maximum nesting of values, where a union and a reference to a named type count too. Each
/// level takes 35 KiB of a thread's 2 MiB stack in a debug build.
const MAX_DEPTH: usize = 40;

/// About 1,200 digits. Converting a number to decimal takes quadratic time.
const MAX_DECIMAL_BITS: u64 = 4096;

pub(super) struct Decoder {
    schema: Schema,
    references: Vec<Schema>,
}

impl Decoder {
    pub(super) fn new(sources: &Sources) -> Result<Self, Box<dyn Error>> {
        static SET_LIMITS: Once = Once::new();
        SET_LIMITS.call_once(|| {
            util::max_allocation_bytes(MAX_DECODED_BYTES);
            util::max_decode_recursion_depth(MAX_DEPTH);
        });
        let simplified = |text: &str| -> Result<_, Box<dyn Error>> {
            let mut schema = serde_json::from_str(text)?;
            simplify(&mut schema)?;
            Ok(schema.to_string())
        };
        let references = sources.references.iter().map(|reference| simplified(&reference.text));
        let references = references.collect::<Result<Vec<_>, _>>()?;
        let (schema, references) =
            Schema::parse_str_with_list(&simplified(&sources.schema)?, references)?;
        let decoder = Self { schema, references };
        decoder.resolve()?;
        Ok(decoder)
    }

    fn resolve(&self) -> Result<ResolvedSchema<'_>, apache_avro::Error> {
        ResolvedSchema::new_with_schemata(self.references.iter().chain([&self.schema]).collect())
    }

    pub(super) fn decode(&self, mut payload: &[u8]) -> Result<String, PayloadError> {
        let resolved = self.resolve()?;
        let reader = GenericDatumReader::builder(&self.schema);
        let reader = reader.resolved_writer_schemata(resolved.clone()).build()?;
        let value = reader.read_value(&mut payload)?;
        if !payload.is_empty() {
            return Err(PayloadError::Mismatch);
        }
        json::to_string(&Datum { value: &value, schema: &self.schema, names: resolved.get_names() })
    }
}

/// Removes what reading with the writer's schema does not need, and the parser would validate.
/// Defaults can expand exponentially, and registries accept invalid ones.
fn simplify(schema: &mut serde_json::Value) -> Result<(), NameTooLong> {
    match schema {
        serde_json::Value::Array(items) => items.iter_mut().try_for_each(simplify),
        serde_json::Value::Object(attributes) => {
            let is_string = attributes.get("type").is_some_and(|name| name == "string");
            attributes.retain(|key, _| match key.as_str() {
                "name" | "namespace" | "type" | "fields" | "items" | "values" | "symbols"
                | "size" | "precision" | "scale" => true,
                "logicalType" => !is_string, // Text is shown even if it is not a valid UUID.
                _ => false,
            });
            attributes.values_mut().try_for_each(simplify)
        }
        serde_json::Value::String(name) if name.len() > MAX_NAME_BYTES => Err(NameTooLong),
        _ => Ok(()),
    }
}

impl From<apache_avro::Error> for PayloadError {
    fn from(error: apache_avro::Error) -> Self {
        match error.details() {
            Details::MemoryAllocation { .. } | Details::DecodeRecursionLimit { .. } => {
                Self::TooLarge
            }
            _ => Self::Mismatch,
        }
    }
}

/// A value with its schema, which holds the scale of a decimal.
struct Datum<'a> {
    value: &'a Value,
    schema: &'a Schema,
    names: &'a NamesRef<'a>,
}

impl Serialize for Datum<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        let datum = |value, schema| Datum { value, schema, names: self.names };
        let mismatch = || S::Error::custom("the value does not match its schema");
        match (self.value, self.schema) {
            (value, Schema::Ref { name }) => {
                datum(value, self.names.get(name).ok_or_else(mismatch)?).serialize(json)
            }
            (Value::Union(index, value), Schema::Union(union)) => {
                let variant = union.variants().get(*index as usize).ok_or_else(mismatch)?;
                datum(value, variant).serialize(json)
            }
            (Value::Record(values), Schema::Record(record)) => {
                let fields = values.iter().zip(&record.fields);
                let entries =
                    fields.map(|((name, value), field)| (name, datum(value, &field.schema)));
                json.collect_map(entries)
            }
            (Value::Array(items), Schema::Array(array)) => {
                json.collect_seq(items.iter().map(|item| datum(item, &array.items)))
            }
            (Value::Map(entries), Schema::Map(map)) => {
                let entries = entries.iter().map(|(key, value)| (key, datum(value, &map.types)));
                entries.collect::<BTreeMap<_, _>>().serialize(json)
            }
            (Value::Decimal(digits), Schema::Decimal(decimal)) => {
                let scale = i64::try_from(decimal.scale).map_err(|_| mismatch())?;
                serialize_decimal(&BigDecimal::new(digits.clone().into(), scale), json)
            }
            (value, _) => serialize_scalar(value, json),
        }
    }
}

fn serialize_scalar<S: Serializer>(value: &Value, json: S) -> Result<S::Ok, S::Error> {
    match value {
        Value::Null => json.serialize_unit(),
        Value::Boolean(boolean) => boolean.serialize(json),
        Value::Int(number) => number.serialize(json),
        Value::Long(number) => number.serialize(json),
        Value::Float(number) => json::serialize_float(*number, json),
        Value::Double(number) => json::serialize_float(*number, json),
        Value::BigDecimal(number) => serialize_decimal(number, json),
        Value::Bytes(bytes) | Value::Fixed(_, bytes) => json::serialize_bytes(bytes, json),
        Value::String(text) | Value::Enum(_, text) => text.serialize(json),
        Value::Uuid(uuid) => json.collect_str(uuid),
        Value::Date(days) => serialize_time((*days).into(), DAY, date, json),
        Value::TimeMillis(time) => serialize_time((*time).into(), MILLI, time_of_day, json),
        Value::TimeMicros(time) => serialize_time(*time, MICRO, time_of_day, json),
        Value::TimestampMillis(time) => serialize_time(*time, MILLI, utc, json),
        Value::TimestampMicros(time) => serialize_time(*time, MICRO, utc, json),
        Value::TimestampNanos(time) => serialize_time(*time, NANO, utc, json),
        Value::LocalTimestampMillis(time) => serialize_time(*time, MILLI, local, json),
        Value::LocalTimestampMicros(time) => serialize_time(*time, MICRO, local, json),
        Value::LocalTimestampNanos(time) => serialize_time(*time, NANO, local, json),
        Value::Duration(duration) => json.collect_map([
            ("months", u32::from(duration.months())),
            ("days", duration.days().into()),
            ("milliseconds", duration.millis().into()),
        ]),
        _ => Err(S::Error::custom("the value does not match its schema")),
    }
}

/// Writes a string, because most readers of JSON would round a number.
fn serialize_decimal<S: Serializer>(number: &BigDecimal, json: S) -> Result<S::Ok, S::Error> {
    let (digits, scale) = number.as_bigint_and_scale();
    if digits.bits() > MAX_DECIMAL_BITS || scale.unsigned_abs() > MAX_DECIMAL_BITS {
        return Err(S::Error::custom("the decimal has too many digits"));
    }
    json.serialize_str(&number.to_plain_string())
}

/// Writes the `part` of the RFC 3339 timestamp that is `count` units after the epoch, or `count`
/// itself if the year does not have four digits.
fn serialize_time<S: Serializer>(
    count: i64,
    unit: i128,
    part: fn(&str) -> &str,
    json: S,
) -> Result<S::Ok, S::Error> {
    match rfc3339(i128::from(count) * unit, unit) {
        Some(timestamp) => json.serialize_str(part(&timestamp)),
        None => json.serialize_i64(count),
    }
}

/// `humantime` formats no time before 1970, so this shifts the time by whole calendar periods.
fn rfc3339(nanos: i128, unit: i128) -> Option<String> {
    let shifted = u128::try_from(nanos.rem_euclid(FOUR_CENTURIES)).ok()?;
    let shifted = UNIX_EPOCH + Duration::from_nanos_u128(shifted);
    let text = match unit {
        NANO => humantime::format_rfc3339_nanos(shifted).to_string(),
        MICRO => humantime::format_rfc3339_micros(shifted).to_string(),
        _ => humantime::format_rfc3339_millis(shifted).to_string(),
    };
    let (year, rest) = text.split_once('-')?;
    let year = year.parse::<i128>().ok()? + 400 * nanos.div_euclid(FOUR_CENTURIES);
    (0..=9999).contains(&year).then(|| format!("{year:04}-{rest}"))
}

fn utc(timestamp: &str) -> &str {
    timestamp
}

fn local(timestamp: &str) -> &str {
    timestamp.trim_end_matches('Z')
}

fn date(timestamp: &str) -> &str {
    timestamp.split_once('T').map_or(timestamp, |(date, _)| date)
}

fn time_of_day(timestamp: &str) -> &str {
    local(timestamp.strip_prefix("1970-01-01T").unwrap_or(timestamp))
}
