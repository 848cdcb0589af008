//! Fuzzes record batch parsing, with the length and CRC fixed up. A batch is either rejected or its
//! records can be iterated, and a valid batch has exactly as many records as its header declares.

#![no_main]

use libfuzzer_sys::fuzz_target;
use straum_protocol::batch::{HEADER_BYTES, put_prefix, validate, with_append_time};
use straum_protocol::records::{RecordIter, decompress, validate_records};

fuzz_target!(|input: &[u8]| {
    validate(input).ok();
    let mut batch = input.to_vec();
    if batch.len() < HEADER_BYTES {
        return;
    }
    let length = u32::try_from(batch.len() - 12).expect("fuzz input fits in u32");
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[16] = 2;
    let crc = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    let Ok(header) = validate(&batch) else { return };
    if let Ok(body) = decompress(&header, &batch) {
        let is_valid = validate_records(&header, &body).is_some();
        let count = RecordIter::new(header, &body).count();
        assert!(!is_valid || count == header.count as usize);
    }
    let mut sent = Vec::new();
    let stamped = with_append_time(&batch, 77);
    let rest = put_prefix(&stamped, 5, &mut sent);
    sent.extend_from_slice(rest);
    let reparsed = validate(&sent).expect("a restamped batch is valid");
    assert!(reparsed.has_append_time && reparsed.max_time_ms == 77);
});
