//! Splits a streaming response into lines.

use std::mem::replace;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use roster_wire::subscriber::LEASE;
use tokio::time::{Instant, timeout};

use crate::connections::{Response, next_chunk};
use crate::error::broken_connection;

/// Maximum length of a line. The longest lines are ring events, which list all slots: about 5 MB
/// with 10,000 workers.
const LINE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The reason why no more lines can be read from a stream.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamEnd {
    #[error("the node ended the stream")]
    Closed,
    #[error("the node sent nothing for {}", humantime::format_duration(*.0))]
    Silent(Duration),
    #[error("the stream was not read for {} s, so its buffered data is stale", .0.as_secs())]
    Unread(Duration),
    #[error("{}", broken_connection(.0))]
    Broken(hyper::Error),
    #[error("invalid UTF-8 in a line")]
    InvalidUtf8,
    #[error("a line exceeds the limit of {LINE_BYTES_MAX} bytes")]
    TooLong,
}

/// A streaming response that is read line by line.
#[derive(Debug)]
pub(super) struct LineStream {
    response: Response,
    buffer: BytesMut,
    /// Length of the buffer prefix that is known to contain no line break.
    searched: usize,
    pub idle_timeout: Duration,
    /// When the last line was read. Only set for a subscriber's watch.
    pub read_at: Option<Instant>,
}

impl LineStream {
    pub fn of(response: Response, idle_timeout: Duration) -> Self {
        Self { response, buffer: BytesMut::new(), searched: 0, idle_timeout, read_at: None }
    }

    /// Returns the next line that is not empty. The error says how the stream ended; an incomplete
    /// last line is dropped.
    pub async fn next(&mut self) -> Result<String, StreamEnd> {
        let idle_timeout = self.idle_timeout;
        let read = timeout(idle_timeout, self.read()).await;
        let line = read.unwrap_or(Err(StreamEnd::Silent(idle_timeout)))?;
        let gap = self.read_at.as_mut().map(|at| replace(at, Instant::now()).elapsed());
        match gap.filter(|gap| *gap > LEASE.max(idle_timeout)) {
            Some(gap) => Err(StreamEnd::Unread(gap)),
            None => Ok(line),
        }
    }

    async fn read(&mut self) -> Result<String, StreamEnd> {
        loop {
            if let Some(line) = self.cut()? {
                return Ok(line);
            }
            match next_chunk(&mut self.response).await {
                Ok(Some(chunk)) => self.buffer.extend_from_slice(&chunk),
                Ok(None) => return Err(StreamEnd::Closed),
                Err(e) => return Err(StreamEnd::Broken(e)),
            }
        }
    }

    /// Takes the next complete line from the buffer, if any.
    fn cut(&mut self) -> Result<Option<String>, StreamEnd> {
        while let Some(at) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
            let line = self.buffer.split_to(self.searched + at);
            self.buffer.advance(1);
            self.searched = 0;
            if !line.trim_ascii().is_empty() {
                let line = String::from_utf8(line.trim_ascii().to_vec());
                return line.map(Some).map_err(|_| StreamEnd::InvalidUtf8);
            }
        }
        self.searched = self.buffer.len();
        if self.searched > LINE_BYTES_MAX {
            return Err(StreamEnd::TooLong);
        }
        Ok(None)
    }
}
