//! Writes msgpack to memory. Encoded values consist of thousands of pieces of one to nine bytes
//! (markers, numbers, short texts), so this module keeps the cost per piece low.

use std::io::{self, Write};

use rmp_serde::encode::Error;
use serde::Serialize;

/// Appends `value` to `bytes`. Encodes structs as arrays, without field names.
pub fn write(bytes: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Error> {
    write_at_most(usize::MAX, bytes, value)
}

/// Like [`write()`], but fails if the value takes more than `bytes_max` bytes. After a failure,
/// `bytes` contains a part of the value.
pub fn write_at_most(
    bytes_max: usize,
    bytes: &mut Vec<u8>,
    value: &impl Serialize,
) -> Result<(), Error> {
    rmp_serde::encode::write(&mut BoundedBuffer::up_to(bytes_max, bytes), value)
}

/// Appends `value` to `bytes`. Encodes structs as maps, with field names.
pub fn write_named(bytes: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Error> {
    rmp_serde::encode::write_named(&mut BoundedBuffer::up_to(usize::MAX, bytes), value)
}

/// A buffer that accepts bytes up to a length.
struct BoundedBuffer<'a> {
    bytes: &'a mut Vec<u8>,
    /// Largest length of `bytes`; a write beyond it fails.
    end: usize,
}

impl<'a> BoundedBuffer<'a> {
    fn up_to(bytes_max: usize, bytes: &'a mut Vec<u8>) -> Self {
        let end = bytes.len().saturating_add(bytes_max);
        Self { bytes, end }
    }
}

impl Write for BoundedBuffer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.end {
            return Err(io::ErrorKind::WriteZero.into());
        }
        match bytes {
            // Most writes are one-byte msgpack markers. A separate arm lets the compiler inline the
            // push for them.
            [byte] => self.bytes.push(*byte),
            bytes => self.bytes.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
