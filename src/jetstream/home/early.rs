//! What comes while streams of an account still read what was there before a restart. It waits,
//! in order: without its message ids, a stream would store duplicates. *At the start.*

use super::{Home, InterestId};
use crate::consumer::Interest;
use crate::stream::Publication;
use std::collections::VecDeque;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::subject::Subject;

#[derive(Debug, Default)]
pub(super) struct Early {
    /// Streams that are not ready.
    streams: usize,
    /// All streams that are read at the start are ready.
    is_after_start: bool,
    letters: VecDeque<Letter>,
    bytes: usize,
}

/// A message that waits.
#[derive(Debug)]
struct Letter {
    id: InterestId,
    subject: Box<[u8]>,
    reply: Box<[u8]>,
    headers: Box<[u8]>,
    payload: Box<[u8]>,
}

/// Bytes that wait at most. Clients are told that there is no responder for the rest.
const BYTES_MAX: usize = 16 << 20;

/// Messages that one slice handles.
const LETTERS_A_SLICE: usize = 64;

/// What a message costs beside its content.
const LETTER_BYTES: usize = 200;

impl Early {
    pub(super) fn add_stream(&mut self) {
        self.streams += 1;
    }

    /// A stream is read because a client asks for it.
    pub(super) fn add_waking_stream(&mut self) {
        self.is_after_start |= self.streams == 0;
        self.streams += 1;
    }

    pub(super) fn stream_is_ready(&mut self) {
        self.streams = self.streams.saturating_sub(1);
    }

    /// Whether the streams that are read at the start are not ready.
    pub(super) fn is_first(&self) -> bool {
        !self.is_after_start && !self.is_over()
    }

    #[inline]
    pub(super) fn is_over(&self) -> bool {
        self.streams == 0 && self.letters.is_empty()
    }

    /// Whether messages can be handled now.
    pub(super) fn is_due(&self) -> bool {
        self.streams == 0 && !self.letters.is_empty()
    }

    /// Keeps a message. Returns whether there was room for it.
    pub(super) fn add(&mut self, id: InterestId, message: &Publication<'_>) -> bool {
        let letter = Letter {
            id,
            subject: message.subject.as_bytes().into(),
            reply: message.reply.into(),
            headers: message.headers.into(),
            payload: message.payload.into(),
        };
        let bytes = letter.bytes();
        let has_room = self.bytes + bytes <= BYTES_MAX;
        if has_room {
            self.bytes += bytes;
            self.letters.push_back(letter);
        }
        has_room
    }
}

impl Letter {
    fn bytes(&self) -> usize {
        let content = [&self.subject, &self.reply, &self.headers, &self.payload];
        LETTER_BYTES + content.iter().map(|part| part.len()).sum::<usize>()
    }
}

impl Home {
    /// Handles some of the messages that have waited for the streams.
    pub(super) fn handle_early(&mut self, clients: &mut dyn Interest) {
        if !self.early.is_due() {
            return;
        }
        let slice = self.meter.after(price::SLICE);
        for _ in 0..LETTERS_A_SLICE {
            if self.meter.has_reached(slice) {
                return;
            }
            let Some(letter) = self.early.letters.pop_front() else {
                return;
            };
            let bytes = letter.bytes();
            if let Some(subject) = Subject::new(&letter.subject) {
                let message = Publication {
                    subject,
                    reply: &letter.reply,
                    headers: &letter.headers,
                    payload: &letter.payload,
                };
                if !self.handle(letter.id, &message, clients) {
                    self.early.letters.push_front(letter);
                    return;
                }
            }
            self.early.bytes -= bytes;
        }
    }
}
