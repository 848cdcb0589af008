//! Encodes and decodes the primitive types of the Kafka protocol.
//!
//! Source: <https://kafka.apache.org/protocol.html#protocol_types>. Most requests use non-flexible
//! versions, which have fixed-size lengths and no tagged fields. Flexible versions use the
//! `compact_*` and `*_tags` methods.

/// The compact encoding of a null string, array or byte sequence.
pub(crate) const COMPACT_NULL: i8 = 0;

/// The bit of a varint's byte that is set if another byte follows.
const VARINT_CONTINUES: u8 = 0x80;

/// A description of a malformed response, written for the broker's developer.
#[derive(Debug)]
pub(crate) struct DecodeError(pub(crate) String);

/// A builder that appends encoded values to a buffer.
#[derive(Debug, Default)]
pub(crate) struct ByteWriter(Vec<u8>);

impl ByteWriter {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Appends bytes without a length prefix.
    pub(crate) fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub(crate) fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i64(self, value: i64) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn string(self, text: &str) -> Self {
        let bytes = &text.as_bytes()[..text.len().min(i16::MAX as usize)];
        self.i16(i16::try_from(bytes.len()).unwrap_or(i16::MAX)).raw(bytes)
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        self.length_prefix(bytes.len()).raw(bytes)
    }

    /// Writes an array, calling `write` for each element.
    pub(crate) fn array<T>(
        self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        write: impl FnMut(Self, T) -> Self,
    ) -> Self {
        let items = items.into_iter();
        let writer = self.length_prefix(items.len());
        items.fold(writer, write)
    }

    /// Writes a null array or byte sequence.
    pub(crate) fn null_array(self) -> Self {
        self.i32(-1)
    }

    pub(crate) fn null_string(self) -> Self {
        self.i16(-1)
    }

    /// Writes a null key or value of a record.
    pub(crate) fn null_varint_bytes(self) -> Self {
        self.varint(-1)
    }

    pub(crate) fn bool(self, value: bool) -> Self {
        self.i8(value.into())
    }

    fn length_prefix(self, count: usize) -> Self {
        self.i32(i32::try_from(count).unwrap_or(i32::MAX))
    }

    /// Writes bytes prefixed with their length as a varint.
    pub(crate) fn varint_bytes(self, bytes: &[u8]) -> Self {
        self.varint(i64::try_from(bytes.len()).unwrap_or(i64::MAX)).raw(bytes)
    }

    /// Writes a zigzag-encoded varint.
    pub(crate) fn varint(self, value: i64) -> Self {
        self.unsigned_varint(((value << 1) ^ (value >> 63)).cast_unsigned())
    }

    fn unsigned_varint(mut self, mut rest: u64) -> Self {
        while rest >= u64::from(VARINT_CONTINUES) {
            self.0.push(rest.to_le_bytes()[0] | VARINT_CONTINUES);
            rest >>= 7;
        }
        self.0.push(rest.to_le_bytes()[0]);
        self
    }

    /// Writes a `COMPACT_STRING` or `COMPACT_BYTES`.
    pub(crate) fn compact_bytes(self, bytes: &[u8]) -> Self {
        self.unsigned_varint(bytes.len() as u64 + 1).raw(bytes)
    }

    /// Writes a `COMPACT_ARRAY`, calling `write` for each element.
    pub(crate) fn compact_array<T>(
        self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        write: impl FnMut(Self, T) -> Self,
    ) -> Self {
        let items = items.into_iter();
        let writer = self.unsigned_varint(items.len() as u64 + 1);
        items.fold(writer, write)
    }

    /// Writes an empty set of tagged fields.
    pub(crate) fn empty_tags(self) -> Self {
        self.unsigned_varint(0)
    }
}

/// A cursor that decodes values from the front of a byte slice.
#[derive(Clone, Debug)]
pub(crate) struct ByteReader<'a>(pub(crate) &'a [u8]);

impl<'a> ByteReader<'a> {
    /// Returns the bytes that have not been read yet.
    pub(crate) fn remaining(&self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or_else(|| {
            DecodeError(format!("unexpected end of data, {} bytes missing", count - self.0.len()))
        })?;
        self.0 = rest;
        Ok(taken)
    }

    pub(crate) fn fixed_bytes<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.take(N)?);
        Ok(bytes)
    }

    pub(crate) fn i8(&mut self) -> Result<i8, DecodeError> {
        self.fixed_bytes().map(i8::from_be_bytes)
    }

    pub(crate) fn i16(&mut self) -> Result<i16, DecodeError> {
        self.fixed_bytes().map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Result<i32, DecodeError> {
        self.fixed_bytes().map(i32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self) -> Result<i64, DecodeError> {
        self.fixed_bytes().map(i64::from_be_bytes)
    }

    /// Reads a string. Null is returned as empty.
    pub(crate) fn string(&mut self) -> Result<String, DecodeError> {
        let length = self.i16()?;
        let bytes = self.take(usize::try_from(length).unwrap_or(0))?;
        String::from_utf8(bytes.to_vec())
            .map_err(|_| DecodeError("string is not valid UTF-8".into()))
    }

    /// Reads length-prefixed bytes. Null is returned as empty.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.i32()?;
        self.take(usize::try_from(length).unwrap_or(0))
    }

    /// Reads nullable bytes prefixed with their length as a varint.
    pub(crate) fn nullable_varint_bytes(&mut self) -> Result<Option<&'a [u8]>, DecodeError> {
        let length = usize::try_from(self.varint()?).ok();
        length.map(|length| self.take(length)).transpose()
    }

    /// Reads an array. Null is returned as empty.
    pub(crate) fn array<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        (0..self.i32()?).map(|_| read(self)).collect()
    }

    pub(crate) fn varint(&mut self) -> Result<i64, DecodeError> {
        let value = self.unsigned_varint()?;
        Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    fn unsigned_varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.fixed_bytes::<1>()?[0];
            value |= u64::from(byte & !VARINT_CONTINUES) << shift;
            if byte < VARINT_CONTINUES {
                return Ok(value);
            }
        }
        Err(DecodeError("varint exceeds 64 bits".into()))
    }

    /// Reads a `COMPACT_STRING` or `COMPACT_BYTES`. Null is returned as empty.
    pub(crate) fn compact_bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.unsigned_varint()?.saturating_sub(1);
        self.take(usize::try_from(length).unwrap_or(usize::MAX))
    }

    /// Reads a `COMPACT_ARRAY`. Null is returned as empty.
    pub(crate) fn compact_array<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        (1..self.unsigned_varint()?).map(|_| read(self)).collect()
    }

    /// Skips tagged fields.
    pub(crate) fn skip_tags(&mut self) -> Result<(), DecodeError> {
        for _ in 0..self.unsigned_varint()? {
            let _tag = self.unsigned_varint()?;
            let length = self.unsigned_varint()?;
            self.take(usize::try_from(length).unwrap_or(usize::MAX))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primitive_types_round_trip() {
        let numbers = [0, -1, 1, 63, 64, -64, -65, i64::MAX, i64::MIN];
        let written = numbers.into_iter().fold(ByteWriter::default(), ByteWriter::varint);
        let written = written.i8(-3).i16(-2).i32(7).i64(1 << 40).string("é").bytes(b"ab");
        let written = written.array([1, 2], ByteWriter::i32).i32(-1);
        let mut reader = ByteReader(&written.0);
        assert_eq!(numbers.map(|_| reader.varint().unwrap()), numbers);
        assert_eq!((reader.i8().unwrap(), reader.i16().unwrap()), (-3, -2));
        assert_eq!((reader.i32().unwrap(), reader.i64().unwrap()), (7, 1 << 40));
        assert_eq!((reader.string().unwrap(), reader.bytes().unwrap()), ("é".into(), &b"ab"[..]));
        assert_eq!(reader.array(ByteReader::i32).unwrap(), [1, 2]);
        assert!(reader.array(ByteReader::i32).unwrap().is_empty());
        assert!(reader.i8().is_err());
    }

    #[test]
    fn compact_types_round_trip() {
        let long = [7; 200];
        let written =
            ByteWriter::default().compact_bytes(&long).compact_array([1, 2], ByteWriter::i8);
        let written = written.empty_tags().raw(&[1, 0, 2, 8, 8]).i8(9);
        let mut reader = ByteReader(&written.0);
        assert_eq!(reader.compact_bytes().unwrap(), long);
        assert_eq!(reader.compact_array(ByteReader::i8).unwrap(), [1, 2]);
        reader.skip_tags().unwrap();
        reader.skip_tags().unwrap();
        assert_eq!(reader.i8().unwrap(), 9);
    }
}
