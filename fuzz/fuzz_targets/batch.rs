//! Any bytes as a record batch, with the checksum and the length made right: it is refused, or its records can be walked
//! through, and there are never more of them than it says.

#![no_main]

use libfuzzer_sys::fuzz_target;
use straum::protocol::batch::{HEADER_BYTES, check, put_prefix, with_append_time};
use straum::protocol::records::{Records, decompress, verify};

fuzz_target!(|input: &[u8]| {
    check(input).ok();
    let mut batch = input.to_vec();
    if batch.len() < HEADER_BYTES {
        return;
    }
    let length = u32::try_from(batch.len() - 12).expect("it is short");
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[16] = 2;
    let crc = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    let Ok(header) = check(&batch) else { return };
    if let Ok(body) = decompress(&header, &batch) {
        let is_right = verify(&header, &body).is_some();
        let count = Records::new(header, &body).count();
        assert!(!is_right || count == header.count as usize);
    }
    let mut sent = Vec::new();
    let stamped = with_append_time(&batch, 77);
    let rest = put_prefix(&stamped, 5, &mut sent);
    sent.extend_from_slice(rest);
    let again = check(&sent).expect("a batch that was restamped is one");
    assert!(again.has_append_time && again.max_time_ms == 77);
});
