//! `Produce` before version 3, with message formats 0 and 1. It fails with an error for each
//! partition. As in Kafka, these versions are still advertised, since librdkafka requires them to
//! enable compression.

use bytes::BufMut;
use kafka_protocol::error::ResponseError;

use crate::api::call::{Call, CloseConnection, PendingResponse, ResponseFrame, ready};
use crate::protocol::shape;
use crate::protocol::shapes::PRODUCE;

/// Reads big-endian fields whose shape has been checked.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, bytes: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at_checked(bytes).unwrap_or((self.0, &[]));
        self.0 = rest;
        taken
    }

    fn number(&mut self, bytes: usize) -> usize {
        let taken = self.take(bytes);
        let is_null = taken.first().is_some_and(|first| first & 0x80 != 0);
        if is_null { 0 } else { taken.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)) }
    }
}

pub(crate) fn begin(call: &Call) -> Result<PendingResponse, CloseConnection> {
    let version = call.context.version;
    shape::check(&call.body, PRODUCE, version, i16::MAX).map_err(|error| {
        CloseConnection(format!("Produce version {version} is broken: {error}"))
    })?;
    let mut fields = Fields(&call.body);
    let acks = fields.number(2);
    fields.take(4); // The timeout.
    let mut out = call.frame().begin(false, 256);
    let topics = fields.number(4);
    out.put_u32(u32::try_from(topics).unwrap_or(0));
    for _ in 0..topics {
        let length = fields.number(2);
        out.put_u16(u16::try_from(length).unwrap_or(0));
        out.put_slice(fields.take(length));
        let partitions = fields.number(4);
        out.put_u32(u32::try_from(partitions).unwrap_or(0));
        for _ in 0..partitions {
            out.put_slice(fields.take(4));
            let length = fields.number(4);
            fields.take(length);
            out.put_i16(ResponseError::UnsupportedForMessageFormat.code());
            out.put_i64(-1); // The base offset.
            if version >= 2 {
                out.put_i64(-1); // The log append time.
            }
        }
    }
    if version >= 1 {
        out.put_i32(0); // The throttle time.
    }
    Ok(ready(if acks == 0 { Ok(None) } else { ResponseFrame::end(out, Vec::new()) }))
}
