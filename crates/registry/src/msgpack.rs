//! Reads and writes msgpack in memory. Encoded values consist of thousands of pieces of one to nine
//! bytes (markers, numbers, short strings), so this module keeps the cost per piece low.
//!
//! A decoder is monomorphized for each reader type and in each crate that uses it, and the decoders
//! of commands, records and events are large. To limit code size, they are all instantiated here,
//! with a single reader type.

use std::io::{self, Write};

use rmp_serde::decode;
use rmp_serde::encode::Error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::catalog::{At, Record};
use crate::command::{Outcome, Stamp};
use crate::events::{Change, Event};
use crate::names::{Revision, TokenName};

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

/// Decodes consecutive values up to the end of `bytes`. A truncated last value may be silently
/// omitted.
fn read_all<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, decode::Error> {
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes);
    let mut values = Vec::new();
    loop {
        match T::deserialize(&mut input) {
            Ok(value) => values.push(value),
            Err(decode::Error::InvalidMarkerRead(_)) => return Ok(values),
            Err(e) => return Err(e),
        }
    }
}

impl Record {
    /// Decodes consecutive records. A truncated last record may be silently omitted.
    pub fn read_all(bytes: &[u8]) -> Result<Vec<Self>, decode::Error> {
        read_all(bytes)
    }
}

impl Outcome {
    /// Encodes the outcome, with field names.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_named(&mut bytes, self).expect("encoding to memory cannot fail");
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, decode::Error> {
        rmp_serde::from_slice(bytes)
    }
}

/// The storage format of a change in the event history. Fields are encoded by position, without
/// names, so their order must not change.
#[derive(Serialize, Deserialize)]
struct Stored<E, N> {
    revision: Revision,
    term: u64,
    cluster_ms: u64,
    wall_ms: u64,
    events: Vec<E>,
    /// The name of the token that requested the change. Omitted if there is none.
    #[serde(default = "Option::default", skip_serializing_if = "Option::is_none")]
    by: Option<N>,
}

impl Change {
    /// Encodes the client-visible events of this change and appends them to `bytes`. See
    /// [`write_at_most`] for `bytes_max`.
    pub fn write_at_most(&self, bytes_max: usize, bytes: &mut Vec<u8>) -> Result<(), Error> {
        let At { revision, term, stamp: Stamp { cluster_ms, wall_ms } } = self.at;
        let events = self.visible().collect::<Vec<_>>();
        let by = self.by.as_ref();
        write_at_most(bytes_max, bytes, &Stored { revision, term, cluster_ms, wall_ms, events, by })
    }

    /// Decodes consecutive changes. A truncated last change may be silently omitted.
    pub fn read_all(bytes: &[u8]) -> Result<Vec<Self>, decode::Error> {
        let change = |stored: Stored<Event, TokenName>| {
            let Stored { revision, term, cluster_ms, wall_ms, events, by } = stored;
            let at = At { revision, term, stamp: Stamp { cluster_ms, wall_ms } };
            Self::new(at, events).requested_by(by)
        };
        Ok(read_all(bytes)?.into_iter().map(change).collect())
    }
}

/// A writer that appends to a buffer up to a maximum length.
struct BoundedBuffer<'a> {
    bytes: &'a mut Vec<u8>,
    /// The maximum length of the buffer. A write that would exceed this length fails.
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
