//! Decodes the commands of a batch of entries.
//!
//! Decoding accounts for a third of the time spent applying registrations, and does not need the
//! state. So a large batch, such as the log that a starting node replays, is decoded ahead on a
//! separate thread.

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use roster_registry::command::{Command, EncodedCommand, UnreadableCommand};

/// Batches of commands smaller than this many bytes are decoded on the calling thread, since
/// starting another thread would cost more than it saves. Decoding a batch of this size takes a few
/// milliseconds.
const INLINE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum number of decoded commands that wait to be applied. The limit is low because decoded
/// commands take more memory than encoded ones.
const AHEAD_MAX: usize = 4;

type Decoded = Result<Command, UnreadableCommand>;

/// Decodes a batch of commands in order. Commands are decoded either on demand on the calling
/// thread, or in advance on a separate thread.
pub(super) enum Decoder {
    /// Decodes each command on request.
    Inline,
    Threaded(Receiver<Decoded>),
}

impl Decoder {
    /// Creates a decoder for `commands`. The caller must then call [`Self::decode`] once per
    /// command, in order.
    pub fn of<'a>(commands: impl Iterator<Item = &'a EncodedCommand> + Clone) -> Self {
        let bytes: usize = commands.clone().map(EncodedCommand::len).sum();
        if bytes < INLINE_BYTES_MAX {
            return Self::Inline;
        }
        let commands: Vec<_> = commands.cloned().collect();
        let (decoded, ahead) = sync_channel(AHEAD_MAX);
        let decode = move || {
            let mut decoded_each = commands.iter().map(EncodedCommand::decode);
            // Stop early if the receiver is gone, which happens when applying a command fails.
            while decoded_each.next().is_some_and(|command| decoded.send(command).is_ok()) {}
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "the thread does no I/O, and the caller waits for its results"
        )]
        let started = thread::Builder::new().name("decoding".into()).spawn(decode);
        started.map_or(Self::Inline, |_| Self::Threaded(ahead))
    }

    /// Returns the next command, decoded.
    pub fn decode(&self, next: &EncodedCommand) -> Decoded {
        match self {
            Self::Inline => next.decode(),
            // If the thread has failed or ended early, the command is decoded here.
            Self::Threaded(ahead) => {
                ahead.recv().ok().filter(Result::is_ok).unwrap_or_else(|| next.decode())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn commands() -> Vec<EncodedCommand> {
        let tick = EncodedCommand::new(&Command::Tick).expect("it is small");
        let unreadable = EncodedCommand::from_bytes(Bytes::from(vec![0xff; INLINE_BYTES_MAX]));
        vec![tick.clone(), unreadable, tick]
    }

    #[test]
    fn decoding_ahead_gives_the_same_results_in_the_same_order() {
        let commands = commands();
        let ahead = Decoder::of(commands.iter());
        assert!(matches!(ahead, Decoder::Threaded(_)));
        let decoded: Vec<_> = commands.iter().map(|command| ahead.decode(command)).collect();
        assert_eq!(decoded, commands.iter().map(EncodedCommand::decode).collect::<Vec<_>>());
        assert_eq!(decoded.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
    }

    #[test]
    fn commands_are_decoded_even_if_the_thread_ended_early() {
        let (sender, receiver) = sync_channel(1);
        drop(sender);
        let [tick, ..] = &commands()[..] else { unreachable!("there are three") };
        assert_eq!(Decoder::Threaded(receiver).decode(tick), Ok(Command::Tick));
    }

    #[test]
    fn small_batches_are_decoded_without_a_thread() {
        assert!(matches!(Decoder::of(commands()[..1].iter()), Decoder::Inline));
    }
}
