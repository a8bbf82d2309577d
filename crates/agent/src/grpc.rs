//! The framing of gRPC messages, shared by the gRPC health check and xDS.

use bytes::Bytes;
use prost::Message;

/// Size of the prefix of each gRPC message: a one-byte compression flag and a four-byte length.
pub const PREFIX_BYTES: usize = 5;

/// Encodes a message with its gRPC prefix.
pub fn framed(message: &impl Message) -> Bytes {
    framed_before(message, 0)
}

/// Encodes the start of a gRPC message: the prefix, followed by `fields`. The caller must append
/// the rest of the message. `more` is the number of bytes that the caller will append.
pub(crate) fn framed_before(fields: &impl Message, more: usize) -> Bytes {
    let fields = fields.encode_to_vec();
    [&[0][..], &((fields.len() + more) as u32).to_be_bytes(), &fields].concat().into()
}
