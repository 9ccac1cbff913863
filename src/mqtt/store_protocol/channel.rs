//! A bidirectional byte stream between an agent (a shard's proxy for its MQTT clients) and its
//! session store, carried in NATS messages. *Hot path.*
//!
//! ```text
//! frame: kind | agent | generation | offset of its bytes | bytes consumed from the peer | bytes
//! bytes: length-prefixed records
//! ```
//!
//! There is no retransmission. If a frame is lost or the session store is replaced, the agent opens
//! the next *generation*, and its connections claim their sessions again.
//!
//! Invariant: the confirmed offset never exceeds the bytes sent, whatever a frame claims.

use super::records::Record;
use trunkline_base::codec::{Decode, Encode};
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, SESSION_STORES_MAX};

/// The flow-control window. A side starts no new work while the peer has more than this left to
/// consume.
const CREDIT_BYTES: u64 = 2 << 20;
/// Maximum frame size. Frames double as heartbeats, so even a slow link must carry one in a few
/// seconds.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// One byte for the kind, and four varints of up to 10 bytes each.
const HEADER_BYTES_MAX: usize = 41;
/// An empty buffer with more capacity than this is freed.
const IDLE_BUFFER_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The agent requests a channel.
    Open,
    Data,
    /// A heartbeat: like `Data`, but the session store must reply with a frame.
    Heartbeat,
    /// The session store has no such channel.
    Reset,
    /// Like `Open`, with the layout of an account that is spread over several session stores.
    /// Earlier releases ignore this kind and the following ones.
    OpenSpread,
    /// The first store's reply to an agent that has a different layout.
    Layout,
    /// The number of session stores that the agent's server requests.
    SpreadRequest,
}

#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    pub kind: FrameKind,
    pub agent: u64,
    pub generation: u64,
    offset: u64,
    consumed: u64,
    bytes: &'a [u8],
}

#[derive(Debug, Default)]
pub struct Channel {
    pub agent: u64,
    pub generation: u64,
    output: Vec<u8>,
    /// Bytes sent. `confirmed` is how many of them the peer has consumed.
    sent: u64,
    confirmed: u64,
    input: Input,
    received: u64,
    /// The consumed count reported in the last frame sent.
    reported: u64,
}

/// The receive buffer. It can be lent out while its records are handled.
#[derive(Debug, Default)]
pub struct Input {
    bytes: Vec<u8>,
    read_offset: usize,
}

/// The subject of the session store, within its own JetStream or for a domain.
pub fn store_subject(domain: &str) -> String {
    match domain {
        "" => format!("{PRIVATE_PREFIX}keeper"),
        domain => format!("{PRIVATE_PREFIX}domain.{domain}"),
    }
}

/// Like `store_subject`, for the store with this index.
pub fn indexed_store_subject(domain: &str, index: u8) -> String {
    match index {
        0 => store_subject(domain),
        _ => format!("{}.{index}", store_subject(domain)),
    }
}

/// The subject on which a store receives messages from the other stores of its account.
pub(crate) fn siblings_subject(index: u8) -> String {
    format!("{}.{index}.siblings", store_subject(""))
}

/// The subject on which a new store receives frames from its senders.
pub(crate) fn transfer_subject(index: u8) -> String {
    format!("{}.{index}.gifts", store_subject(""))
}

/// The generation of a channel to the store with this index. The generation encodes the index, so
/// that the replies of all stores can share one subject.
pub fn generation_of(number: u64, index: u8) -> u64 {
    number * u64::from(SESSION_STORES_MAX) + u64::from(index)
}

pub fn store_of_generation(generation: u64) -> u8 {
    generation.to_le_bytes()[0] % SESSION_STORES_MAX
}

pub fn agent_subject(agent: u64) -> String {
    format!("{PRIVATE_PREFIX}agent.{agent:x}")
}

/// The subject on which an agent or a session store receives JetStream API responses.
pub fn api_reply_subject(agent: u64) -> String {
    agent_subject(agent) + ".api"
}

/// The subject on which the agents of the session store at `store_subject` talk to each other.
pub fn notice_subject(store_subject: &str) -> String {
    format!("{store_subject}.agents")
}

/// The subject to which one run of a session store subscribes, to show that it is alive. Nothing is
/// sent to it.
pub fn liveness_subject(run_id: u64) -> String {
    format!("{PRIVATE_PREFIX}run.{run_id:x}")
}

impl<'a> Frame<'a> {
    pub fn read(mut bytes: &'a [u8]) -> Option<Frame<'a>> {
        let kinds = [
            FrameKind::Open,
            FrameKind::Data,
            FrameKind::Heartbeat,
            FrameKind::Reset,
            FrameKind::OpenSpread,
            FrameKind::Layout,
            FrameKind::SpreadRequest,
        ];
        let kind = *kinds.get(usize::from(bytes.take_byte()?))?;

        let [agent, generation, offset, consumed] = bytes.take_varints()?;
        Some(Frame {
            kind,
            agent,
            generation,
            offset,
            consumed,
            bytes,
        })
    }

    /// Parses the record of a frame built by [`Channel::control_frame_with`].
    pub fn record<T: Record<'a>>(&self) -> Option<T> {
        T::read(&mut { self.bytes })
    }

    /// Converts this frame to a plain `Open`.
    pub(crate) fn as_open(&self) -> Frame<'a> {
        Frame {
            kind: FrameKind::Open,
            bytes: b"",
            ..*self
        }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether the frame may be one of many that carry a long record.
    pub fn is_large(&self) -> bool {
        self.bytes.len() > FRAME_BYTES_MAX / 8
    }
}

impl Input {
    /// Returns the next complete record.
    #[inline]
    pub fn next_record(&mut self) -> Option<&[u8]> {
        let mut rest = &self.bytes[self.read_offset..];
        let length = u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?) as usize;
        let record = rest.get(..length)?;
        self.read_offset += 4 + length;
        Some(record)
    }
}

impl Channel {
    pub fn new(agent: u64, generation: u64) -> Channel {
        Channel {
            agent,
            generation,
            ..Channel::default()
        }
    }

    #[inline]
    pub fn push<'a>(&mut self, record: &impl Record<'a>) {
        let start = self.output.len();
        self.output.extend_from_slice(&[0; 4]);
        record.write(&mut self.output);
        let length =
            u32::try_from(self.output.len() - start - 4).expect("a record is shorter than 4 GiB");
        self.output[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }

    /// Overwrites the record that ends at offset `end`. That record must be unsent, and as long as
    /// `record`.
    pub fn overwrite(&mut self, end: u64, record: &[u8]) {
        let end = end
            .checked_sub(self.sent)
            .and_then(|unsent| usize::try_from(unsent).ok())
            .expect("the record has not been sent yet");
        self.output[end - record.len()..end].copy_from_slice(record);
    }

    /// The offset after the last byte pushed.
    pub fn end_offset(&self) -> u64 {
        self.sent + self.output.len() as u64
    }

    /// The offset up to which the peer has consumed the bytes.
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    #[inline]
    pub fn is_congested(&self) -> bool {
        self.end_offset() - self.confirmed > CREDIT_BYTES
    }

    /// Whether a frame should be sent, because there is output or the peer may be waiting for
    /// credit.
    pub fn needs_flush(&self) -> bool {
        !self.output.is_empty() || self.consumed() - self.reported > CREDIT_BYTES / 4
    }

    fn consumed(&self) -> u64 {
        self.received - (self.input.bytes.len() - self.input.read_offset) as u64
    }

    /// Receives a frame. Returns `false` if an earlier frame was lost.
    pub fn receive(&mut self, frame: &Frame<'_>) -> bool {
        let is_next = frame.offset == self.received && frame.consumed <= self.sent;
        if is_next {
            self.input
                .bytes
                .drain(..std::mem::take(&mut self.input.read_offset));
            self.input.bytes.extend_from_slice(frame.bytes);
            self.received += frame.bytes.len() as u64;
            self.confirmed = self.confirmed.max(frame.consumed);
        }
        debug_assert!(self.confirmed <= self.sent);
        is_next
    }

    /// Number of bytes received but not yet consumed.
    pub fn unread_bytes(&self) -> u64 {
        self.received - self.consumed()
    }

    /// Lends out the receive buffer. [`Channel::restore_input`] must be called before the next
    /// frame is sent or received.
    pub fn take_input(&mut self) -> Input {
        std::mem::take(&mut self.input)
    }

    /// Takes the receive buffer back, or frees it if it is large and fully consumed.
    pub fn restore_input(&mut self, input: Input) {
        if input.read_offset < input.bytes.len() || input.bytes.capacity() <= IDLE_BUFFER_BYTES_MAX
        {
            self.input = input;
        }
    }

    /// Builds a frame without data, leaving the channel unchanged.
    pub fn control_frame(&self, kind: FrameKind) -> Vec<u8> {
        let mut frame = vec![kind as u8];
        frame.put_varints(&[self.agent, self.generation, self.sent, self.reported]);
        frame
    }

    /// Like `control_frame`, with an out-of-band record.
    pub fn control_frame_with<'a>(&self, kind: FrameKind, record: &impl Record<'a>) -> Vec<u8> {
        let mut frame = self.control_frame(kind);
        record.write(&mut frame);
        frame
    }

    /// Returns the buffered records of a channel that has sent nothing.
    pub fn into_unsent(self) -> Input {
        assert_eq!(self.sent, 0, "the channel was never open");
        Input {
            bytes: self.output,
            read_offset: 0,
        }
    }

    /// Sends everything that was pushed, in at least one frame.
    pub fn flush(&mut self, kind: FrameKind, payload_max: usize, mut send: impl FnMut(&[u8])) {
        let chunk_bytes = payload_max
            .saturating_sub(HEADER_BYTES_MAX)
            .clamp(1, FRAME_BYTES_MAX);
        self.reported = self.consumed();

        let mut output = std::mem::take(&mut self.output);
        for bytes in output
            .chunks(chunk_bytes)
            .chain(output.is_empty().then_some(&[][..]))
        {
            let mut frame = self.control_frame(kind);
            frame.extend_from_slice(bytes);
            self.sent += bytes.len() as u64;
            send(&frame);
        }

        if output.capacity() <= IDLE_BUFFER_BYTES_MAX {
            output.clear();
            self.output = output;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Request;

    fn frames(channel: &mut Channel) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        channel.flush(FrameKind::Data, 50, |frame| all.push(frame.to_vec()));
        all
    }

    #[test]
    fn records_cross_frames_and_a_lost_frame_is_noticed() {
        let mut near = Channel::new(1, 2);
        let mut far = Channel::new(1, 2);
        let group = &b"a group"[..];
        let pattern = &[b'x'; 30][..];
        let record = Request::Unsubscribe {
            token: 7,
            group,
            pattern,
        };
        near.push(&record);
        for frame in frames(&mut near) {
            assert!(frame.len() <= 50 && far.receive(&Frame::read(&frame).unwrap()));
        }
        let mut input = far.take_input();
        assert_eq!(
            input
                .next_record()
                .and_then(|mut it| Request::read(&mut it)),
            Some(record)
        );
        assert_eq!(input.next_record(), None);
        far.restore_input(input);
        assert!(near.receive(&Frame::read(&frames(&mut far)[0]).unwrap()));
        assert_eq!(near.confirmed(), near.end_offset());

        near.push(&record);
        frames(&mut near);
        assert!(!far.receive(&Frame::read(&frames(&mut near)[0]).unwrap()));
    }
}
