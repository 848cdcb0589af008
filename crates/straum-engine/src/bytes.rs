//! Encoding of integers and strings for all storage and wire formats. Decoding never panics,
//! whatever the input.
//!
//! A **varint** is an unsigned 64-bit integer in LEB128: seven bits per byte, least significant
//! first, with the high bit set on every byte but the last. Signed integers are zigzag-encoded
//! first: 0, -1, 1, -2 become 0, 1, 2, 3.

/// The bit of a varint's byte that says that another byte follows.
pub(crate) const VARINT_CONTINUES: u8 = 0x80;

/// Appends a varint: 1 to 10 bytes.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "seven bits are taken at a time")]
pub(crate) fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= u64::from(VARINT_CONTINUES) {
        out.push(number as u8 | VARINT_CONTINUES);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(crate) fn varint_len(number: u64) -> usize {
    let significant_bits = u64::BITS - (number | 1).leading_zeros();
    (significant_bits as usize).div_ceil(7)
}

/// Appends the difference between two timestamps as a signed varint.
pub(crate) fn put_timestamp_delta(from: u64, to: u64, out: &mut Vec<u8>) {
    put_varint(zigzag(to.wrapping_sub(from)), out);
}

fn zigzag(difference: u64) -> u64 {
    (difference << 1) ^ 0_u64.wrapping_sub(difference >> 63)
}

fn unzigzag(number: u64) -> u64 {
    (number >> 1) ^ 0_u64.wrapping_sub(number & 1)
}

/// Appends `bytes`, prefixed with their length as a varint.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Returns the number of bytes that [`put_bytes`] appends for a slice of `length` bytes.
pub(crate) fn length_prefixed_len(length: usize) -> usize {
    varint_len(length as u64) + length
}

/// Copies `fields` back to back to the start of `out`, which must be large enough.
pub(crate) fn write_fields(fields: &[&[u8]], mut out: &mut [u8]) {
    for field in fields {
        let (target, rest) = out.split_at_mut(field.len());
        target.copy_from_slice(field);
        out = rest;
    }
}

/// A cursor over a byte slice. Each method consumes one value from the front, and returns `None` if
/// the input is truncated or invalid.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ByteReader<'a>(pub(crate) &'a [u8]);

impl<'a> ByteReader<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the bytes that have not been consumed.
    pub(crate) fn remaining(&self) -> &'a [u8] {
        self.0
    }

    /// Returns the next byte without consuming it.
    pub(crate) fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (&byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(byte)
    }

    pub(crate) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Option<u64> {
        match self.0.split_first() {
            Some((&byte, rest)) if byte < VARINT_CONTINUES => {
                self.0 = rest;
                Some(byte.into())
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & !VARINT_CONTINUES);
            let overflows = (bits << shift) >> shift != bits;
            if overflows {
                return None;
            }
            number |= bits << shift;
            if byte < VARINT_CONTINUES {
                return Some(number);
            }
        }
        None
    }

    /// Reads a varint as a `usize`.
    #[inline]
    pub(crate) fn varint_usize(&mut self) -> Option<usize> {
        usize::try_from(self.varint()?).ok()
    }

    /// Reads a varint of at most 32 bits.
    pub(crate) fn varint32(&mut self) -> Option<u32> {
        u32::try_from(self.varint()?).ok()
    }

    /// Reads a timestamp that is encoded as a delta from `from`.
    pub(crate) fn timestamp_from_delta(&mut self, from: u64) -> Option<u64> {
        Some(from.wrapping_add(unzigzag(self.varint()?)))
    }

    /// Reads a length-prefixed byte string, as written by [`put_bytes`].
    pub(crate) fn length_prefixed_bytes(&mut self) -> Option<&'a [u8]> {
        let count = self.varint_usize()?;
        self.take(count)
    }

    /// Reads a length-prefixed UTF-8 string, as written by [`put_bytes`].
    pub(crate) fn string(&mut self) -> Option<&'a str> {
        str::from_utf8(self.length_prefixed_bytes()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NUMBERS: [u64; 9] = [0, 1, 127, 128, 16_383, 16_384, 1 << 40, u64::MAX - 1, u64::MAX];

    #[test]
    fn varints_and_deltas_round_trip() {
        for number in NUMBERS {
            let mut bytes = Vec::new();
            put_varint(number, &mut bytes);
            assert_eq!(bytes.len(), varint_len(number));
            let mut reader = ByteReader(&bytes);
            assert_eq!((reader.varint(), reader.is_empty()), (Some(number), true));
        }
        for (from, to) in NUMBERS.into_iter().flat_map(|from| NUMBERS.map(|to| (from, to))) {
            let mut bytes = Vec::new();
            put_timestamp_delta(from, to, &mut bytes);
            assert_eq!(ByteReader(&bytes).timestamp_from_delta(from), Some(to));
        }
    }

    #[test]
    fn small_deltas_of_either_sign_take_one_byte() {
        for to in [1_000_063, 999_936] {
            let mut bytes = Vec::new();
            put_timestamp_delta(1_000_000, to, &mut bytes);
            assert_eq!(bytes.len(), 1);
        }
    }

    #[test]
    fn truncated_or_overflowing_input_is_rejected() {
        let mut bytes = Vec::new();
        put_varint(u64::MAX, &mut bytes);
        for length in 0..bytes.len() {
            assert_eq!(ByteReader(&bytes[..length]).varint(), None);
        }
        assert_eq!(ByteReader(&[0xff; 11]).varint(), None);
        assert_eq!(
            ByteReader(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2]).varint(),
            None
        );
        assert_eq!(ByteReader(&[3, b'a', b'b']).length_prefixed_bytes(), None);
        assert_eq!(ByteReader(&[1, 0xff]).string(), None);
    }
}
