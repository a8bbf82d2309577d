//! Response bodies that are made of shared buffers.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

/// A response body of known length, made of several buffers so that cached lists can be sent
/// without copying.
pub struct Frames {
    left: std::vec::IntoIter<Bytes>,
    bytes: u64,
}

impl Frames {
    /// Creates a body from `frames`, none of which may be empty.
    pub fn new(frames: Vec<Bytes>) -> Self {
        let bytes = frames.iter().map(|frame| frame.len() as u64).sum();
        Self { left: frames.into_iter(), bytes }
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let next = self.left.next();
        self.bytes -= next.as_ref().map_or(0, |frame| frame.len() as u64);
        Poll::Ready(next.map(|frame| Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.left.len() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes)
    }
}
