//! A connection for the frequent calls between nodes, one call at a time. Unlike with HTTP, the caller's
//! own task writes and reads the socket, and nothing is parsed but a head in MessagePack.
//!
//! A frame has the length of its rest, the length of its head, the head and a body. A length takes four
//! bytes, big-endian. A node that stops sends an empty frame in place of its next response, and so tells that
//! it has not begun that call.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_util::sync::CancellationToken;

use super::CALL_BYTES_MAX;

/// The most memory that is taken for a frame before its bytes have arrived.
const RESERVED_BYTES_MAX: u32 = 1 << 20;

/// Returns the frame that answers a call; `None` if the caller expects none.
pub type Handler = Arc<dyn Fn(Vec<u8>) -> BoxFuture<'static, Option<Frame>> + Send + Sync>;

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Returns whether a frame can begin with this byte. Neither HTTP nor TLS does.
pub fn begin_with(first: u8) -> bool {
    usize::from(first) <= CALL_BYTES_MAX >> 24
}

/// A frame that is ready to be sent.
pub struct Frame(Vec<u8>);

impl Frame {
    pub fn new(head: &impl Serialize, body: &[u8]) -> Self {
        // This never fails: numbers and text can always be encoded into memory.
        let head = rmp_serde::to_vec(head).unwrap_or_default();
        let length = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes();
        let of_all = length(4 + head.len() + body.len());
        let of_head = length(head.len());
        Self([&of_all[..], &of_head, &head, body].concat())
    }

    #[cfg(test)]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the head and the body of a frame that was read; `None` if it has no such head.
pub fn split<'a, H: Deserialize<'a>>(frame: &'a [u8]) -> Option<(H, &'a [u8])> {
    let (length, rest) = frame.split_first_chunk()?;
    let (head, body) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((rmp_serde::from_slice(head).ok()?, body))
}

/// One end of a connection. Drop it if a read or a write has failed or was cancelled.
pub struct Frames(BufReader<Box<dyn Stream>>);

impl Frames {
    pub fn new(stream: impl Stream) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    pub async fn write(&mut self, frame: &Frame) -> io::Result<()> {
        self.0.write_all(&frame.0).await?;
        self.0.flush().await
    }

    /// Returns the next frame, without its length.
    pub async fn read(&mut self) -> io::Result<Vec<u8>> {
        let length = self.0.read_u32().await?;
        if length as usize > CALL_BYTES_MAX {
            return Err(io::Error::other(format!("a frame of {length} bytes is too long")));
        }
        let mut frame = Vec::with_capacity(length.min(RESERVED_BYTES_MAX) as usize);
        let mut rest = (&mut self.0).take(length.into());
        while rest.limit() > 0 {
            if rest.read_buf(&mut frame).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(frame)
    }

    /// Returns whether nothing has arrived, not even the end of the connection.
    pub fn is_quiet(&mut self) -> bool {
        self.0.fill_buf().now_or_never().is_none()
    }

    /// Waits until the other end has closed the connection, without sending anything before.
    async fn closed(&mut self) {
        if self.0.fill_buf().await.is_ok_and(|next| !next.is_empty()) {
            pending::<()>().await;
        }
    }

    /// Answers calls until the connection ends or `stop` is cancelled. A call ends with its connection.
    pub async fn serve(mut self, handler: &Handler, stop: &CancellationToken) -> io::Result<()> {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let call = tokio::select! {
                biased;
                () = &mut stopped => return self.write(&Frame(vec![0; 4])).await,
                call = self.read() => call?,
            };
            let response = tokio::select! {
                biased;
                () = self.closed() => return Ok(()),
                response = handler(call) => response,
            };
            if let Some(response) = response {
                self.write(&response).await?;
            }
        }
    }
}

impl std::fmt::Debug for Frames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frames").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    async fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let (mut sender, receiver) = duplex(1_024);
        sender.write_all(bytes).await.expect("it fits");
        drop(sender);
        Frames::new(receiver).read().await
    }

    #[tokio::test]
    async fn a_frame_that_is_cut_off_or_too_long_or_lacks_its_head_is_rejected() {
        let Frame(whole) = Frame::new(&"head", b"body");
        let frame = read(&whole).await.expect("it is whole");
        assert_eq!(split(&frame), Some(("head", &b"body"[..])));
        for length in 0..whole.len() {
            let cut_off = read(&whole[..length]).await.expect_err("it is not whole");
            assert_eq!(cut_off.kind(), io::ErrorKind::UnexpectedEof);
        }
        let too_long =
            read(&(CALL_BYTES_MAX as u32 + 1).to_be_bytes()).await.expect_err("rejected");
        assert!(too_long.to_string().contains("too long"), "{too_long}");
        assert_eq!(split::<&str>(&frame[..6]), None, "the head is cut off");
        assert_eq!(split::<u64>(&frame), None, "the head is of another type");
    }
}
