//! What all tests use: in-process brokers, one typed client, and builders for record batches and
//! requests.
//!
//! A test sends a request with the [`Client`] method of that name. If the test is about an unusual
//! field, it adjusts the result of a request builder and passes it to [`Client::call`].

mod batches;
mod brokers;
mod client;
mod pools;
mod requests;

pub(crate) use batches::*;
pub(crate) use brokers::*;
pub(crate) use client::*;
pub(crate) use pools::*;
pub(crate) use requests::*;

/// Decodes a hex string.
pub(crate) fn decode_hex(digits: &str) -> Vec<u8> {
    let byte = |index| u8::from_str_radix(&digits[index..index + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}
