//! Service requests and replies. Source: Maelstrom's `doc/services.md` and `doc/protocol.md`.

use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::json::{self, CanonicalKey, JsonValue};
use crate::network::{Service, is_integer};

// Maelstrom's error codes.
const NOT_SUPPORTED: u32 = 10;
pub(super) const TEMPORARILY_UNAVAILABLE: u32 = 11;
const MALFORMED_REQUEST: u32 = 12;
pub(super) const CRASH: u32 = 13;
const KEY_DOES_NOT_EXIST: u32 = 20;
const PRECONDITION_FAILED: u32 = 22;

#[derive(Debug)]
pub(super) enum ServiceRequest {
    KeyValue { key: CanonicalKey, operation: KvOperation },
    Timestamp,
}

/// An operation on one key.
#[derive(Debug)]
pub(super) enum KvOperation {
    Read,
    Write(JsonValue),
    Cas { from: JsonValue, to: JsonValue, create_if_not_exists: bool },
}

/// The result of a [`KvOperation`].
pub(super) struct Evaluation {
    pub(super) reply: ServiceReply,
    /// The key's new value, if the operation writes.
    pub(super) written: Option<JsonValue>,
}

#[derive(Debug)]
pub(super) enum ServiceReply {
    ReadOk(JsonValue),
    WriteOk,
    CasOk,
    Timestamp(u64),
    Error(ServiceError),
}

/// An error reply, with a Maelstrom error code.
#[derive(Debug)]
pub(super) struct ServiceError {
    code: u32,
    text: String,
}

/// The union of the fields of all request types. Unknown fields are ignored.
#[derive(Deserialize)]
struct RequestFields<'a> {
    #[serde(borrow, default, deserialize_with = "deserialize_present", rename = "type")]
    kind: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    key: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    from: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    to: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    create_if_not_exists: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct MsgIdField<'a> {
    #[serde(borrow, default)]
    msg_id: Option<&'a RawValue>,
}

/// Deserializes a field as `Some` even if it is `null`, to distinguish it from a missing field.
fn deserialize_present<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// Returns the `msg_id` of a request body, if that is an integer.
pub(super) fn parse_msg_id(body: &str) -> Option<&str> {
    let MsgIdField { msg_id } = serde_json::from_str(body).ok()?;
    msg_id.map(RawValue::get).filter(|id| is_integer(id))
}

pub(super) fn parse(body: &str) -> Result<ServiceRequest, ServiceError> {
    match serde_json::from_str(body) {
        Ok(fields) => to_request(&fields),
        Err(error) => Err(ServiceError::malformed(&error.to_string())),
    }
}

fn to_request(fields: &RequestFields) -> Result<ServiceRequest, ServiceError> {
    let kind = required_field(fields.kind, "type")?;
    let operation = match kind.get() {
        "\"ts\"" => return Ok(ServiceRequest::Timestamp),
        "\"read\"" => KvOperation::Read,
        "\"write\"" => KvOperation::Write(required_value(fields.value, "value")?),
        "\"cas\"" => KvOperation::Cas {
            from: required_value(fields.from, "from")?,
            to: required_value(fields.to, "to")?,
            create_if_not_exists: parse_create_flag(fields.create_if_not_exists)?,
        },
        kind if kind.starts_with('"') => return Err(ServiceError::unknown_type(kind)),
        _ => return Err(ServiceError::malformed("type is not a string")),
    };
    let key = required_field(fields.key, "key")?;
    let key = json::canonical_key(key.get())
        .ok_or_else(|| ServiceError::malformed("key is nested too deeply"))?;
    Ok(ServiceRequest::KeyValue { key, operation })
}

fn required_field<'a>(
    field: Option<&'a RawValue>,
    name: &str,
) -> Result<&'a RawValue, ServiceError> {
    field.ok_or_else(|| ServiceError::malformed(&format!("missing field `{name}`")))
}

fn required_value(field: Option<&RawValue>, name: &str) -> Result<JsonValue, ServiceError> {
    required_field(field, name).map(|json| JsonValue::new(json.get()))
}

fn parse_create_flag(field: Option<&RawValue>) -> Result<bool, ServiceError> {
    match field.map(RawValue::get) {
        None | Some("false" | "null") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(ServiceError::malformed("create_if_not_exists is not a boolean")),
    }
}

impl KvOperation {
    /// Evaluates the operation against a key's current value.
    pub(super) fn evaluate(&self, current: Option<&JsonValue>) -> Evaluation {
        let write = |reply, value: &JsonValue| Evaluation { reply, written: Some(value.clone()) };
        let keep = |reply| Evaluation { reply, written: None };
        match (self, current) {
            (Self::Write(value), _) => write(ServiceReply::WriteOk, value),
            (Self::Cas { to, create_if_not_exists: true, .. }, None) => {
                write(ServiceReply::CasOk, to)
            }
            (_, None) => keep(ServiceReply::Error(ServiceError::missing_key())),
            (Self::Read, Some(current)) => keep(ServiceReply::ReadOk(current.clone())),
            (Self::Cas { from, to, .. }, Some(current)) if current.equals(from) => {
                write(ServiceReply::CasOk, to)
            }
            (Self::Cas { from, .. }, Some(current)) => {
                keep(ServiceReply::Error(ServiceError::cas_mismatch(current, from)))
            }
        }
    }
}

impl ServiceReply {
    /// Serializes the reply as a JSON body.
    pub(super) fn to_body(&self, msg_id: &str) -> String {
        let reply = match self {
            Self::ReadOk(value) => format!("\"read_ok\",\"value\":{}", value.text()),
            Self::WriteOk => "\"write_ok\"".to_owned(),
            Self::CasOk => "\"cas_ok\"".to_owned(),
            Self::Timestamp(timestamp) => format!("\"ts_ok\",\"ts\":{timestamp}"),
            Self::Error(ServiceError { code, text }) => {
                let text = serde_json::Value::from(text.as_str());
                format!("\"error\",\"code\":{code},\"text\":{text}")
            }
        };
        format!("{{\"type\":{reply},\"in_reply_to\":{msg_id}}}")
    }
}

impl ServiceError {
    pub(super) fn new(code: u32, text: &str) -> Self {
        Self { code, text: text.to_owned() }
    }

    fn unknown_type(kind: &str) -> Self {
        Self {
            code: NOT_SUPPORTED,
            text: format!("unknown request type {}", JsonValue::new(kind).preview()),
        }
    }

    pub(super) fn not_supported(service: Service) -> Self {
        Self {
            code: NOT_SUPPORTED,
            text: format!("{} does not support this request type", service.name()),
        }
    }

    fn malformed(text: &str) -> Self {
        Self { code: MALFORMED_REQUEST, text: text.to_owned() }
    }

    fn missing_key() -> Self {
        Self { code: KEY_DOES_NOT_EXIST, text: "key does not exist".to_owned() }
    }

    fn cas_mismatch(current: &JsonValue, from: &JsonValue) -> Self {
        let text = format!("current value {} is not {}", current.preview(), from.preview());
        Self { code: PRECONDITION_FAILED, text }
    }
}
