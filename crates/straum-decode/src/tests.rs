//! Decodes hand-encoded records with schemas from an in-process registry.

use std::fmt::Display;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::{Value, json};

use super::*;

struct FakeRegistry {
    client: SchemaRegistry,
    /// The head of each request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakeRegistry {
    /// Serves the status and body that `respond` returns for a path.
    fn start<B: Display>(respond: impl Fn(&str) -> (u16, B) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://alice:s3%2Fcret@{}/", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
                let (status, body) = respond(head.split([' ', '?']).nth(1).unwrap());
                lock(&log).push(head);
                let response = format!("HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).ok();
            }
        });
        Self { client: url.parse().unwrap(), requests }
    }

    /// Serves `schema` as id 1, and `subjects` as the first versions of their names.
    fn with_schema(schema: &Value, subjects: Value) -> Self {
        // Serialized in advance: on a busy machine, a large schema takes longer than a request may.
        let schema = schema.to_string();
        Self::start(move |path| match path.split('/').collect::<Vec<_>>()[1..] {
            ["schemas", "ids", "1"] => (200, schema.clone()),
            ["subjects", name, "versions", "1"] if !subjects[name].is_null() => {
                (200, subjects[name].to_string())
            }
            _ => (404, json!({ "error_code": 40403 }).to_string()),
        })
    }

    fn avro(schema: &Value) -> Self {
        Self::with_schema(&json!({ "schema": schema.to_string() }), json!({}))
    }

    fn protobuf(schema: &str) -> Self {
        let schema = format!("syntax = 'proto3'; {schema}");
        Self::with_schema(&json!({ "schemaType": "PROTOBUF", "schema": schema }), json!({}))
    }

    fn decode(&self, payload: &[u8]) -> Result<String, DecodeError> {
        self.client.decode(&framed(1, payload))
    }

    fn request_count(&self) -> usize {
        lock(&self.requests).len()
    }
}

fn framed(id: u32, payload: &[u8]) -> Vec<u8> {
    [&[0][..], &id.to_be_bytes(), payload].concat()
}

fn varint(number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost_reflect::prost::encoding::encode_varint(number, &mut bytes);
    bytes
}

fn zigzag(number: i64) -> Vec<u8> {
    varint(((number << 1) ^ (number >> 63)).cast_unsigned())
}

fn reference(name: &str, subject: &str) -> Value {
    json!({ "name": name, "subject": subject, "version": 1 })
}

#[test]
fn without_a_registry_the_schema_id_and_the_text_are_known() {
    let record = framed(7, b"\x02\x0cBj\xc3\xb8rn\xff\x01x\x08Oslo");
    assert_eq!(schema_id(&record), Some(7));
    assert_eq!(readable_text(&record), "Bjørn Oslo");
    for other in [&b"hello"[..], &[0, 0, 0, 1], &42_u64.to_be_bytes(), &[0, 0xff, 0, 0, 0]] {
        assert_eq!(schema_id(other), None);
    }
}

#[test]
fn avro_fields_keep_their_order_and_references_are_followed() {
    let record = |name, fields| json!({ "type": "record", "name": name, "fields": fields });
    let price = json!({ "type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2 });
    let money = record("shop.Money", json!([{ "name": "amount", "type": price }]));
    let line = record("shop.Line", json!([{ "name": "price", "type": "Money" }]));
    let order = record(
        "shop.Order",
        json!([
            { "name": "total", "type": ["null", "Money"] },
            { "name": "lines", "type": { "type": "array", "items": "shop.Line" } },
        ]),
    );
    let to_line = reference("shop.Line", "line");
    let to_money = reference("shop.Money", "money");
    let registry = FakeRegistry::with_schema(
        &json!({ "schema": order.to_string(), "references": [to_line, to_money] }),
        json!({
            "line": { "schema": line.to_string(), "references": [to_money] },
            "money": { "schema": money.to_string(), "references": null },
        }),
    );
    for _ in 0..2 {
        assert_eq!(
            registry.decode(&[2, 4, 0x04, 0xce, 2, 2, 0xfb, 0]).unwrap(),
            r#"{"total":{"amount":"12.30"},"lines":[{"price":{"amount":"-0.05"}}]}"#
        );
    }
    assert_eq!(registry.request_count(), 3);
    assert_eq!(registry.decode(&[2, 4]), Err(DecodeError::Mismatch(1)));
    assert_eq!(registry.decode(&[0, 0, 0]), Err(DecodeError::Mismatch(1)));
}

#[test]
fn avro_times_are_formatted() {
    for (base, logical, number, expected) in [
        ("int", "date", -1, r#""1969-12-31""#),
        ("int", "date", 19_782, r#""2024-02-29""#),
        ("int", "time-millis", 3_723_004, r#""01:02:03.004""#),
        ("long", "timestamp-millis", 1_700_000_000_123, r#""2023-11-14T22:13:20.123Z""#),
        ("long", "local-timestamp-micros", -1, r#""1969-12-31T23:59:59.999999""#),
        ("long", "timestamp-millis", i64::MAX, "9223372036854775807"),
    ] {
        let registry = FakeRegistry::avro(&json!({ "type": base, "logicalType": logical }));
        assert_eq!(registry.decode(&zigzag(number)).unwrap(), expected);
    }
}

#[test]
fn hostile_avro_is_refused() {
    let nulls = json!({ "type": "array", "items": "null" });
    let next = json!({ "name": "next", "type": ["null", "List"] });
    let list = json!({ "type": "record", "name": "List", "fields": [next] });
    for (schema, payload) in [
        (json!("bytes"), zigzag(400 << 20)),
        (nulls, [zigzag(5_000_000), zigzag(0)].concat()),
        (list, vec![2; 100_000]),
    ] {
        assert_eq!(FakeRegistry::avro(&schema).decode(&payload), Err(DecodeError::TooLarge(1)));
    }
}

#[test]
fn protobuf_uses_message_indexes_imports_and_well_known_types() {
    let schema = "syntax = 'proto3';
        import 'shop/state.proto';
        import 'google/protobuf/timestamp.proto';
        import 'google/protobuf/any.proto';
        message First { int64 order_id = 1; bool paid = 2; optional string note = 3; }
        message Second {
          message Inner {
            map<int32, State> states = 1;
            google.protobuf.Timestamp at = 2;
            google.protobuf.Any extra = 3;
          }
        }";
    let state = "syntax = 'proto3'; enum State { NEW = 0; SENT = 1; }";
    let references = [reference("shop/state.proto", "shop/state.proto")];
    let registry = FakeRegistry::with_schema(
        &json!({ "schemaType": "PROTOBUF", "schema": schema, "references": references }),
        json!({ "shop%2Fstate.proto": { "schema": state } }),
    );
    assert_eq!(registry.decode(&[0, 8, 42]).unwrap(), r#"{"order_id":42,"paid":false}"#);
    let inner = [4, 2, 0, 10, 4, 8, 7, 16, 1, 18, 2, 8, 60, 26, 6, 10, 1, b'x', 18, 1, 0xff];
    assert_eq!(
        registry.decode(&inner).unwrap(),
        r#"{"states":{"7":"SENT"},"at":"1970-01-01T00:01:00Z","#.to_owned()
            + r#""extra":{"type_url":"x","value":"/w=="}}"#
    );
    for payload in [&[2, 4][..], &[1], &[], &[0, 8]] {
        assert_eq!(registry.decode(payload), Err(DecodeError::Mismatch(1)));
    }
}

#[test]
fn protobuf_types_that_registries_provide_need_no_reference() {
    let names =
        include_str!("builtin_imports.txt").lines().filter_map(|line| line.strip_prefix("== "));
    let imports = names.map(|name| format!("import '{name}';")).collect::<Vec<_>>().concat();
    let registry = FakeRegistry::protobuf(&(imports + "message A { google.type.Decimal b = 1; }"));
    assert_eq!(registry.decode(&[0, 10, 3, 10, 1, b'7']).unwrap(), r#"{"b":{"value":"7"}}"#);
}

#[test]
fn hostile_protobuf_is_refused() {
    let registry = FakeRegistry::protobuf("message Tree { repeated Tree children = 1; }");
    let nested = |depth| {
        let wrap = |inner: Vec<u8>, _| [vec![10], varint(inner.len() as u64), inner].concat();
        (0..depth).fold(Vec::new(), wrap)
    };
    let decode = |message: Vec<u8>| registry.decode(&[vec![0], message].concat());
    assert!(decode(nested(protobuf::MAX_DEPTH - 1)).is_ok());
    assert_eq!(decode(nested(1000)), Err(DecodeError::TooLarge(1)));
    assert_eq!(decode([10, 0].repeat(100_000)), Err(DecodeError::TooLarge(1)));
    let unknown_groups = vec![19; 100_000];
    assert_eq!(decode(unknown_groups), Err(DecodeError::TooLarge(1)));
}

#[test]
fn protobuf_map_with_a_wrong_wire_type_cannot_hide_fields_from_the_budget() {
    let registry =
        FakeRegistry::protobuf("message A { map<int32, int32> a = 1; repeated A b = 2; }");
    let hidden = [0x12, 0].repeat(100_000);
    // As a fixed32, field 1 covers the next four bytes, and an unknown field covers the rest. As a
    // map entry, it is empty, and an unknown field covers only the header of that one.
    let header = [vec![0x7a], varint(hidden.len() as u64)].concat();
    let payload = [vec![0, 0x0d, 0, 0x7a, 0x84, 0], header, hidden].concat();
    assert_eq!(registry.decode(&payload), Err(DecodeError::Mismatch(1)));
}

#[test]
fn defaults_options_and_built_in_imports_are_not_evaluated() {
    let field =
        json!({ "name": "a", "type": { "type": "string", "logicalType": "uuid" }, "default": 1 });
    let avro = FakeRegistry::avro(&json!({ "type": "record", "name": "R", "fields": [field] }));
    assert_eq!(avro.decode(b"\x02x").unwrap(), r#"{"a":"x"}"#);

    let option =
        format!("option (confluent.file_meta) = {}{};", "{a".repeat(50_000), "}".repeat(50_000));
    let schema = format!(r#"import "confluent/meta.proto"; {option} message A {{ int32 a = 1; }}"#);
    assert_eq!(FakeRegistry::protobuf(&schema).decode(b"\0\x08\x01").unwrap(), r#"{"a":1}"#);
}

#[test]
fn long_names_are_rejected() {
    let name = "a".repeat(MAX_NAME_BYTES + 1);
    let avro =
        FakeRegistry::avro(&json!({ "type": "fixed", "name": "F", "namespace": name, "size": 1 }));
    let protobuf = FakeRegistry::protobuf(&format!("package {name}; message A {{}}"));
    for registry in [avro, protobuf] {
        assert!(registry.decode(b"\0").unwrap_err().to_string().contains("more than 512 bytes"));
    }
}

#[test]
fn json_becomes_one_line() {
    let schema = json!({ "schemaType": "JSON", "schema": "{}" });
    let registry = FakeRegistry::with_schema(&schema, json!({}));
    assert_eq!(registry.decode(b"{\n  \"b\": 1,\n  \"a\": 2\n}").unwrap(), r#"{"b": 1,"a": 2}"#);
    assert_eq!(registry.decode(b"{"), Err(DecodeError::Mismatch(1)));
}

#[test]
fn unusable_schemas_are_reported_and_not_fetched_again() {
    let endless = FakeRegistry::start(|path| {
        let next = format!("s{}", path.len());
        let references = [reference(&next, &"s".repeat(path.len()))];
        (200, json!({ "schema": "\"int\"", "references": references }))
    });
    let dangling = json!({ "schema": "\"a\"", "references": [reference("a", "gone")] });
    for (registry, reason) in [
        (endless, "more than 100 references"),
        (FakeRegistry::with_schema(&dangling, json!({})), "version 1 of gone is missing"),
        (FakeRegistry::avro(&json!("x".repeat(2 << 20))), "larger than 1 MiB"),
        (FakeRegistry::protobuf(&format!("extend {} {{}}", "a".repeat(40_000))), "32 KiB"),
        (FakeRegistry::protobuf("import 'gone.proto'; message A { Gone a = 1; }"), "Gone"),
    ] {
        let now = Instant::now();
        let error = registry.client.decode_at(&framed(1, &[0]), now).unwrap_err();
        assert!(error.to_string().contains(reason), "expected {reason:?}: {error}");
        let requests = registry.request_count();
        assert_eq!(registry.client.decode_at(&framed(1, &[0]), now), Err(error));
        assert_eq!(registry.request_count(), requests);
    }
}

#[test]
fn an_outage_costs_one_request_per_retry_interval() {
    let registry = FakeRegistry::start(|_| (503, json!({})));
    let now = Instant::now();
    for id in 1..100 {
        let error = registry.client.decode_at(&framed(id, &[]), now).unwrap_err();
        assert!(error.to_string().ends_with("HTTP status 503 Service Unavailable"), "{error}");
    }
    assert_eq!(registry.request_count(), 1);
    registry.client.decode_at(&framed(1, &[]), Instant::now() + RETRY_INTERVAL).unwrap_err();
    assert_eq!(registry.request_count(), 2);
}

#[test]
fn a_registry_can_be_used_and_dropped_inside_a_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let decoded = runtime.block_on(async { FakeRegistry::avro(&json!("int")).decode(&[2]) });
    assert_eq!(decoded.unwrap(), "1");
}

#[test]
fn random_ids_cause_a_bounded_number_of_requests() {
    let registry = FakeRegistry::avro(&json!("int"));
    let now = Instant::now();
    let decode = |id| registry.client.decode_at(&framed(id, &[2]), now);
    assert_eq!(decode(1).unwrap(), "1");
    assert_eq!(decode(2), Err(DecodeError::UnknownSchema(2)));
    assert!((2..1000).all(|id| decode(id).is_err()));
    assert_eq!(decode(1000), Err(DecodeError::TooManyUnknownSchemas));
    assert_eq!(decode(1).unwrap(), "1");
    assert_eq!(registry.request_count(), 1 + MAX_FAILED_LOOKUPS);
}

#[test]
fn credentials_are_sent_but_never_shown() {
    let registry = FakeRegistry::start(|_| (401, json!({})));
    let error = registry.decode(&[]).unwrap_err();
    assert!(lock(&registry.requests)[0].contains("Basic YWxpY2U6czMvY3JldA=="));
    let shown = format!("{error} {error:?} {0} {0:?}", registry.client);
    assert!(!shown.contains("alice") && !shown.contains("cret"), "{shown}");
    for url in ["localhost:8081", "ftp://host", "http://alice:12/34@host"] {
        assert_eq!(url.parse::<SchemaRegistry>().unwrap_err(), UrlError::Invalid);
    }
}
