//! Extracts the subject and expiry time of an X.509 certificate. Verification is left to rustls.

use std::fmt::Write;

use x509_parser::asn1_rs::{Any, Tag, ToDer};
use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::nom::Parser;
use x509_parser::x509::AttributeTypeAndValue;

/// The attribute types that have a keyword in RFC 2253, by OID.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("0.9.2342.19200300.100.1.1", "UID"),
];

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    parser.parse(der).ok().map(|(_, certificate)| certificate)
}

/// Returns a certificate's expiry time in Unix seconds, or `None` if the certificate is malformed.
pub(super) fn expiry_time_s(certificate: &[u8]) -> Option<i64> {
    Some(parse(certificate)?.validity().not_after.timestamp())
}

/// Returns a certificate's subject in RFC 2253 form, such as `CN=alice,O=acme`, or `None` if the
/// certificate is malformed.
///
/// ACLs must match the principal that Kafka derives, so the format follows Java's. The parser's own
/// `Display` uses a different order and does not escape.
pub(super) fn subject(certificate: &[u8]) -> Option<String> {
    let certificate = parse(certificate)?;
    let mut names = Vec::new();
    for name in certificate.subject().iter() {
        let attributes: Option<Vec<_>> = name.iter().map(format_attribute).collect();
        names.push(attributes?.join("+"));
    }
    names.reverse();
    Some(names.join(","))
}

/// Formats `TYPE=value`. The value is hexadecimal DER if the type has no keyword or the value is
/// not a string.
fn format_attribute(attribute: &AttributeTypeAndValue) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let value = attribute.attr_value();
    let keyword =
        KEYWORDS.iter().find(|(keyword_oid, _)| *keyword_oid == oid).map(|(_, keyword)| *keyword);
    if let (Some(keyword), Some(text)) = (keyword, decode_string(value)) {
        return Some(format!("{keyword}={}", escape_value(&text)));
    }
    let mut formatted = format!("{}=#", keyword.unwrap_or(&oid));
    for byte in value.to_der_vec().ok()? {
        write!(formatted, "{byte:02x}").ok()?;
    }
    Some(formatted)
}

fn decode_string(value: &Any) -> Option<String> {
    match value.tag() {
        Tag::Utf8String => Some(value.as_utf8string().ok()?.string()),
        Tag::BmpString => Some(value.as_bmpstring().ok()?.string()),
        Tag::UniversalString => Some(value.as_universalstring().ok()?.string()),
        // Decode as Latin-1. The parser would reject characters outside each type's alphabet, which
        // real certificates contain.
        Tag::PrintableString | Tag::T61String | Tag::Ia5String | Tag::GeneralString => {
            Some(value.data.iter().copied().map(char::from).collect())
        }
        _ => None,
    }
}

/// Escapes RFC 2253 special characters, and leading and trailing spaces, with a backslash.
fn escape_value(text: &str) -> String {
    let end = text.trim_end_matches(' ').len();
    let start = end - text[..end].trim_start_matches(' ').len();
    let mut escaped = String::new();
    for (index, character) in text.char_indices() {
        if character == '\0' {
            escaped.push_str("\\00");
            continue;
        }
        if ",=+<>#;\"\\".contains(character) || index < start || index >= end {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;

    /// Generated with `openssl req -x509 -utf8 -subj '/C=DE/DC=example/O=Acme, Inc./OU= a=b\+c
    /// /OU=x+UID=j/CN=Jörg "J" #1;<x>\\y/emailAddress=…'`.
    const CERTIFICATE: &[u8] = b"\
-----BEGIN CERTIFICATE-----
MIICpDCCAkugAwIBAgIUTZRBs8X6r5jb1H9b7aBTuAzuWEwwCgYIKoZIzj0EAwIw
gaYxCzAJBgNVBAYTAkRFMRcwFQYKCZImiZPyLGQBGRYHZXhhbXBsZTETMBEGA1UE
CgwKQWNtZSwgSW5jLjEQMA4GA1UECwwHIGE9YitjIDEbMAgGA1UECwwBeDAPBgoJ
kiaJk/IsZAEBDAFqMRswGQYDVQQDDBJKw7ZyZyAiSiIgIzE7PHg+XHkxHTAbBgkq
hkiG9w0BCQEWDmpAYWNtZS5leGFtcGxlMCAXDTI2MTIyNDAwMzMzNloYDzIxMDkw
MjEyMDAzMzM2WjCBpjELMAkGA1UEBhMCREUxFzAVBgoJkiaJk/IsZAEZFgdleGFt
cGxlMRMwEQYDVQQKDApBY21lLCBJbmMuMRAwDgYDVQQLDAcgYT1iK2MgMRswCAYD
VQQLDAF4MA8GCgmSJomT8ixkAQEMAWoxGzAZBgNVBAMMEkrDtnJnICJKIiAjMTs8
eD5ceTEdMBsGCSqGSIb3DQEJARYOakBhY21lLmV4YW1wbGUwWTATBgcqhkjOPQIB
BggqhkjOPQMBBwNCAARcb0VBC0PdGFDqQrVMOqOsn8SAzCRXUyc5ru2fyXC/pB5B
pYtCDwHQilSrAlcIJg72YQ/XQwHrOLiUEH/8Bakco1MwUTAdBgNVHQ4EFgQUvseV
uCm8mzhnRgrYCKU/sg+J8JswHwYDVR0jBBgwFoAUvseVuCm8mzhnRgrYCKU/sg+J
8JswDwYDVR0TAQH/BAUwAwEB/zAKBggqhkjOPQQDAgNHADBEAiBqZFSVjBAuuwwo
ry1eY8Q+uDAiZVQ5mrvqYoJ1qPkqCAIgKIV2xBvDoQQlG5a9t4gIg7/J6So3ikMf
CKhEZvWvpeY=
-----END CERTIFICATE-----";

    #[test]
    fn subject_format_matches_java() {
        let certificate = CertificateDer::from_pem_slice(CERTIFICATE).unwrap();
        let subject = subject(&certificate).unwrap();
        let name = r#"CN=Jörg \"J\" \#1\;\<x\>\\y,OU=x+UID=j,OU=\ a\=b\+c\ ,O=Acme\, Inc.,DC=example,C=DE"#;
        let address = "1.2.840.113549.1.9.1=#160e6a4061636d652e6578616d706c65";
        assert_eq!(subject, format!("{address},{name}"));
        assert_eq!(expiry_time_s(&certificate), Some(4_390_072_416));
    }

    #[test]
    fn truncated_or_corrupt_certificate_does_not_panic() {
        let certificate = CertificateDer::from_pem_slice(CERTIFICATE).unwrap();
        for length in 0..certificate.len() {
            assert_eq!(subject(&certificate[..length]), None);
        }
        for byte in 0..certificate.len() {
            let mut corrupt = certificate.to_vec();
            corrupt[byte] ^= 0xff;
            subject(&corrupt);
            expiry_time_s(&corrupt);
        }
    }
}
