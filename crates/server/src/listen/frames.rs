//! A framed protocol for the frequent calls between nodes. Each connection carries one call at a
//! time.
//!
//! A frame has four parts: the length of the rest of the frame, the length of the header, a
//! MessagePack header, and the body. Each length is four bytes, big-endian. The protocol is lighter
//! than HTTP: the calling task reads and writes the socket directly, and only the header needs to
//! be parsed.
//!
//! A node that is shutting down sends an empty frame instead of its next response. This tells the
//! caller that the node has not started processing the call.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::slice::Chunks;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{CALL_BYTES_MAX, UNSENT_BYTES_MAX};

/// Maximum number of bytes to preallocate for an incoming frame before its data has arrived.
const RESERVED_BYTES_MAX: u32 = 1 << 20;

/// Handles the calls that arrive on framed connections.
pub trait Handler: Send + Sync {
    /// Handles a call and returns the response frame, or `None` if the call expects no response.
    fn call(&self, frame: Vec<u8>) -> BoxFuture<'static, Option<Frame>>;

    /// Called whenever another piece of a large call has arrived. The call began to arrive at
    /// `began`.
    fn on_progress(&self, _began: Instant) {}
}

#[cfg(test)]
impl<F: Fn(Vec<u8>) -> BoxFuture<'static, Option<Frame>> + Send + Sync> Handler for F {
    fn call(&self, frame: Vec<u8>) -> BoxFuture<'static, Option<Frame>> {
        self(frame)
    }
}

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Returns whether a connection that starts with this byte uses the framed protocol. HTTP and TLS
/// connections always start with other bytes.
pub fn begin_with(first: u8) -> bool {
    usize::from(first) <= CALL_BYTES_MAX >> 24
}

/// A frame that is ready to be sent.
pub struct Frame(Vec<u8>);

impl Frame {
    pub fn new(head: &impl Serialize, body: &[u8]) -> Self {
        // This never fails: numbers and strings can always be encoded into memory.
        let head = rmp_serde::to_vec(head).unwrap_or_default();
        let length = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes();
        let total_length = length(4 + head.len() + body.len());
        let head_length = length(head.len());
        Self([&total_length[..], &head_length, &head, body].concat())
    }

    /// Splits the frame into pieces of the size that the kernel accepts at a time.
    pub fn pieces(&self) -> Chunks<'_, u8> {
        self.0.chunks(UNSENT_BYTES_MAX)
    }

    #[cfg(test)]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Splits a received frame into its decoded head and its body. Returns `None` if the head is
/// truncated or cannot be decoded as `H`.
pub fn split<'a, H: Deserialize<'a>>(frame: &'a [u8]) -> Option<(H, &'a [u8])> {
    let (length, rest) = frame.split_first_chunk()?;
    let (head, body) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((rmp_serde::from_slice(head).ok()?, body))
}

/// One end of a framed connection. The connection must be dropped after a read or write fails or is
/// cancelled.
pub struct Frames(BufReader<Box<dyn Stream>>);

impl Frames {
    pub fn new(stream: impl Stream) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    pub async fn write(&mut self, frame: &Frame) -> io::Result<()> {
        self.write_piece(&frame.0).await
    }

    /// Writes the next of a frame's [`Frame::pieces`].
    pub async fn write_piece(&mut self, piece: &[u8]) -> io::Result<()> {
        self.0.write_all(piece).await?;
        self.0.flush().await
    }

    /// Returns the next frame, without its length.
    pub async fn read(&mut self) -> io::Result<Vec<u8>> {
        self.read_in_pieces(|_| {}).await
    }

    /// Like [`Self::read`]. After each full piece of a large frame, calls `on_progress` with the
    /// time at which the frame began.
    async fn read_in_pieces(&mut self, on_progress: impl Fn(Instant)) -> io::Result<Vec<u8>> {
        let length = self.0.read_u32().await?;
        if length as usize > CALL_BYTES_MAX {
            return Err(io::Error::other(format!("a frame of {length} bytes is too long")));
        }
        let began = Instant::now();
        let mut frame = Vec::with_capacity(length.min(RESERVED_BYTES_MAX) as usize);
        let mut rest = (&mut self.0).take(length.into());
        while rest.limit() > 0 {
            let pieces = frame.len() / UNSENT_BYTES_MAX;
            if rest.read_buf(&mut frame).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if frame.len() / UNSENT_BYTES_MAX > pieces {
                on_progress(began);
            }
        }
        Ok(frame)
    }

    /// Returns whether the connection is idle: no data is waiting and the other end has not closed
    /// it.
    pub fn is_quiet(&mut self) -> bool {
        self.0.fill_buf().now_or_never().is_none()
    }

    /// Waits until the other end closes the connection. Never completes if data arrives first.
    async fn closed(&mut self) {
        if self.0.fill_buf().await.is_ok_and(|next| !next.is_empty()) {
            pending::<()>().await;
        }
    }

    /// Serves calls until the connection closes or `stop` is cancelled. A call in progress is
    /// cancelled if its connection closes.
    pub async fn serve(
        mut self,
        handler: &dyn Handler,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let call = tokio::select! {
                biased;
                () = &mut stopped => return self.write(&Frame(vec![0; 4])).await,
                call = self.read_in_pieces(|began| handler.on_progress(began)) => call?,
            };
            let response = tokio::select! {
                biased;
                () = self.closed() => return Ok(()),
                response = handler.call(call) => response,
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
    async fn a_frame_that_is_cut_off_or_too_long_or_has_no_valid_head_is_rejected() {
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
