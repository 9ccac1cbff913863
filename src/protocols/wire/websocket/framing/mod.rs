//! The WebSocket framing of one connection. *Hot path.*
//!
//! Incoming frames become the session's byte stream; uncompressed ones are unmasked in place. Each
//! outgoing batch becomes one message.
//!
//! Invariants
//! - Every frame is charged to the budget, even an empty one.
//! - Compressed bytes are inflated and charged incrementally, in small parts.
//! - A batch is deflated only while the codec has budget. Otherwise it is sent uncompressed, which
//!   RFC 7692 allows per message.
//! - A client can make `Framing` retain at most one inflater, one control frame payload and one
//!   pong. Only the latest ping is answered.
//! - No frame is sent after the close frame.

use super::Policy;
use super::codec::{Codec, InflateError, InflateState};
use super::head::{CONTROL_BYTES_MAX, FrameHeader, Opcode, PartialHeader, Violation, unmask};
use crate::wire::stages::{DecodeResult, Reader, StreamEnd};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Websocket;

/// Batches up to this size are not compressed, as in nats-server.
const UNCOMPRESSED_BYTES_MAX: usize = 64;
/// Maximum frame size for browsers, as in nats-server.
const BROWSER_FRAME_MAX: usize = 4096;
/// Number of compressed bytes between budget checks. They inflate to at most 258 KiB.
const COMPRESSED_PART_MAX: usize = 256;
/// Maximum inflated message size for an unauthenticated client.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;

/// The options negotiated by the upgrade request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NegotiatedOptions {
    pub compresses: bool,
    /// The client need not mask its frames.
    pub no_masking: bool,
    pub browser: Option<Browser>,
    /// The response names the subprotocol `mqtt`.
    pub has_mqtt_protocol: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Browser {
    /// Cannot read a compressed message that spans several frames.
    Safari,
    Other,
}

/// The state of one connection between two reads.
#[derive(Debug)]
pub struct Framing {
    policy: Arc<Policy>,
    negotiated: NegotiatedOptions,
    head: PartialHeader,
    /// The frame whose payload is being received.
    frame: Option<Frame>,
    /// The message whose final frame is still outstanding.
    message: Option<Message>,
    /// The payload of the control frame being received.
    control_payload: Vec<u8>,
    /// The payload of a ping that has not been answered.
    unanswered_ping: Option<Vec<u8>>,
    close_payload: ClosePayload,
    /// Generates the masks on a connection that this server dialled.
    mask_rng: Option<Box<Secrets>>,
}

#[derive(Clone, Copy, Debug)]
struct Frame {
    head: FrameHeader,
    /// Number of payload bytes received so far.
    received: u64,
}

#[derive(Debug)]
enum Message {
    Plain,
    Compressed(InflateState),
}

/// The payload of the close frame.
#[derive(Debug)]
enum ClosePayload {
    Unset,
    Set(Vec<u8>),
    Sent,
}

/// Why reading ends.
enum ReadEnd {
    Closed,
    Broken(Violation),
}

impl From<Violation> for ReadEnd {
    fn from(text: Violation) -> ReadEnd {
        ReadEnd::Broken(text)
    }
}

impl From<InflateError> for ReadEnd {
    fn from(error: InflateError) -> ReadEnd {
        let text = match error {
            InflateError::TooLong => "compressed message is too long",
            InflateError::Corrupt => "invalid compressed message",
        };
        ReadEnd::Broken(text.to_owned())
    }
}

impl Framing {
    pub fn new(policy: Arc<Policy>, negotiated: NegotiatedOptions) -> Framing {
        Framing {
            policy,
            negotiated,
            head: PartialHeader::default(),
            frame: None,
            message: None,
            control_payload: Vec::new(),
            unanswered_ping: None,
            close_payload: ClosePayload::Unset,
            mask_rng: None,
        }
    }

    /// Creates the framing for a connection that this server dialled. Without `mask_rng`, frames
    /// are sent unmasked.
    pub fn dialled(masks: Option<Secrets>) -> Framing {
        let policy = Policy {
            options: Websocket::default(),
            payload_max: 0,
            accepts_leafs: false,
            accepts_mqtt: false,
        };
        let negotiated = NegotiatedOptions {
            no_masking: true,
            ..NegotiatedOptions::default()
        };
        Framing {
            mask_rng: masks.map(Box::new),
            ..Framing::new(Arc::new(policy), negotiated)
        }
    }

    /// Passes the payloads of frames to the session, until the budget is spent.
    pub fn open(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
    ) -> DecodeResult {
        let mut result = DecodeResult::default();
        while result.consumed < bytes.len() {
            let rest = &mut bytes[result.consumed..];
            match self.open_next(rest, codec, session, &mut result.unread) {
                Ok(consumed) => result.consumed += consumed,
                Err(end) => {
                    result.consumed = bytes.len();
                    result.end = Some(self.handle_end(end));
                }
            }
            if !session.charge(cost::OPERATION) || !result.unread.is_empty() {
                break;
            }
        }
        result
    }

    /// Reads a frame header or part of a payload. Returns the number of bytes consumed.
    fn open_next(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
        unread: &mut Vec<u8>,
    ) -> Result<usize, ReadEnd> {
        let Some(mut frame) = self.frame.take() else {
            let (consumed, head) = self.head.read(bytes)?;
            if let Some(head) = head {
                self.start_frame(head, codec)?;
                let frame = Frame { head, received: 0 };
                self.advance_frame(frame, codec, session, unread)?;
            }
            return Ok(consumed);
        };

        // Unmask the part of the frame's payload that has arrived.
        let remaining = usize::try_from(frame.head.len - frame.received).unwrap_or(usize::MAX);
        let mut part = remaining.min(bytes.len());
        if matches!(self.message, Some(Message::Compressed(_))) {
            part = part.min(COMPRESSED_PART_MAX);
        }
        let part = &mut bytes[..part];
        if let Some(mask) = frame.head.mask {
            unmask(part, mask, frame.received);
        }
        frame.received += part.len() as u64;

        if frame.head.opcode.is_control() {
            self.control_payload.extend_from_slice(part);
        } else if let Some(Message::Compressed(message)) = &mut self.message {
            let max = inflated_max(&self.policy, session.is_authenticated());
            codec.inflate_part(message, part, max, |chunk| {
                feed_session(chunk, session, unread)
            })?;
            session.charge(part.len() * cost::COMPRESSED_BYTE);
        } else {
            let consumed = session.read(part);
            unread.extend_from_slice(&part[consumed..]);
        }

        let consumed = part.len();
        self.advance_frame(frame, codec, session, unread)?;
        Ok(consumed)
    }

    /// Checks that this frame is valid in the current state, and starts a message if it opens one.
    fn start_frame(&mut self, head: FrameHeader, codec: &mut Codec) -> Result<(), Violation> {
        let error_text = if head.mask.is_none() && !self.negotiated.no_masking {
            "mask bit missing"
        } else if head.opcode.is_control() {
            self.control_payload.clear();
            return Ok(());
        } else if head.is_compressed && !self.negotiated.compresses {
            "compressed frame received without negotiated permessage-deflate"
        } else {
            match (head.opcode, &self.message) {
                (Opcode::Continuation, Some(_)) if !head.is_compressed => return Ok(()),
                (Opcode::Continuation, _) => "invalid continuation frame",
                (_, Some(_)) => {
                    "new message started before final frame for previous message was received"
                }
                (_, None) => {
                    self.message = Some(if head.is_compressed {
                        Message::Compressed(codec.start_inflate())
                    } else {
                        Message::Plain
                    });
                    return Ok(());
                }
            }
        };
        Err(error_text.to_owned())
    }

    /// Waits for the rest of a frame, or handles the frame if it is complete.
    fn advance_frame(
        &mut self,
        frame: Frame,
        codec: &mut Codec,
        session: &mut impl Reader,
        unread: &mut Vec<u8>,
    ) -> Result<(), ReadEnd> {
        if frame.received < frame.head.len {
            self.frame = Some(frame);
            return Ok(());
        }

        match frame.head.opcode {
            Opcode::Ping => self.unanswered_ping = Some(std::mem::take(&mut self.control_payload)),
            Opcode::Pong => {}
            Opcode::Close => return Err(self.handle_close_frame()),
            _ if !frame.head.is_final => {}
            _ => {
                if let Some(Message::Compressed(message)) = self.message.take() {
                    let max = inflated_max(&self.policy, session.is_authenticated());
                    codec.finish_inflate(message, max, |chunk| {
                        feed_session(chunk, session, unread)
                    })?;
                    session.charge(cost::TLS_RECORD);
                }
            }
        }
        Ok(())
    }

    /// Handles the peer's close frame, whose payload is echoed back.
    fn handle_close_frame(&mut self) -> ReadEnd {
        let payload = std::mem::take(&mut self.control_payload);
        let Some((code, text)) = payload.split_first_chunk::<2>() else {
            if !payload.is_empty() {
                return ReadEnd::Broken("close frame payload cannot be 1 byte".to_owned());
            }
            self.set_close_payload(payload);
            return ReadEnd::Closed;
        };

        let code = u16::from_be_bytes(*code);
        // The status codes that a peer may send (RFC 6455 §7.4).
        if !matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
            return ReadEnd::Broken(format!("invalid close status code {code}"));
        }

        let response = match str::from_utf8(text) {
            Ok(_) => payload,
            Err(_) => close_payload(1007, "invalid utf8 body in close frame"),
        };
        self.set_close_payload(response);
        ReadEnd::Closed
    }

    fn handle_end(&mut self, end: ReadEnd) -> StreamEnd {
        match end {
            ReadEnd::Closed => StreamEnd::Closed,
            ReadEnd::Broken(text) => {
                self.set_close_payload(close_payload(1002, &text));
                StreamEnd::Malformed(text)
            }
        }
    }

    /// Sets the code and text of the close frame. The first call wins.
    pub fn set_close_reason(&mut self, code: u16, text: &str) {
        self.set_close_payload(close_payload(code, text));
    }

    fn set_close_payload(&mut self, payload: Vec<u8>) {
        if matches!(self.close_payload, ClosePayload::Unset) {
            self.close_payload = ClosePayload::Set(payload);
        }
    }

    /// Appends the close frame to `out`. Idempotent.
    pub fn write_close(&mut self, out: &mut Vec<u8>) {
        let payload = match std::mem::replace(&mut self.close_payload, ClosePayload::Sent) {
            ClosePayload::Unset => Vec::new(),
            ClosePayload::Set(payload) => payload,
            ClosePayload::Sent => return,
        };
        self.write_frame(Opcode::Close, &payload, out);
    }

    /// Whether a pong is pending.
    pub fn has_pending_pong(&self) -> bool {
        self.unanswered_ping.is_some()
    }

    /// Appends the pending pong to `out`, if any.
    pub fn write_pending_pong(&mut self, out: &mut Vec<u8>) {
        if let Some(payload) = self.unanswered_ping.take() {
            self.write_frame(Opcode::Pong, &payload, out);
        }
    }

    /// Whether the next batch is compressed, unless it is very short.
    #[inline]
    pub fn deflates(&self, codec: &Codec) -> bool {
        self.negotiated.compresses && codec.may_deflate()
    }

    /// Appends the prefix for a batch of `len` bytes: any pending pong, and the frame header if the
    /// batch can be sent unchanged. Returns whether it can. If not, call [`Framing::wrap`].
    #[inline]
    pub fn start_batch(&mut self, len: usize, codec: &Codec, out: &mut Vec<u8>) -> bool {
        self.write_pending_pong(out);
        let is_split = self.negotiated.browser.is_some() && len > BROWSER_FRAME_MAX;
        let is_deflated = self.deflates(codec) && len > UNCOMPRESSED_BYTES_MAX;
        let is_plain = !is_split && !is_deflated && self.mask_rng.is_none();
        if is_plain {
            FrameHeader::new(Opcode::Binary, len).write(out);
        }
        is_plain
    }

    /// Appends a batch that must be compressed, split or masked.
    pub fn wrap<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        codec: &mut Codec,
        out: &mut Vec<u8>,
    ) {
        let mut payload = Vec::new();
        if !self.deflates(codec) {
            slices.for_each(|slice| payload.extend_from_slice(slice));
            // Without compression, a batch is here either to be masked or to be split for a
            // browser.
            let frame_max = self
                .mask_rng
                .as_ref()
                .map_or(BROWSER_FRAME_MAX, |_| usize::MAX);
            for part in payload.chunks(frame_max) {
                self.write_frame(Opcode::Binary, part, out);
            }
            return;
        }

        codec.deflate(slices, &mut payload);
        let frame_max = match self.negotiated.browser {
            Some(Browser::Other) => BROWSER_FRAME_MAX,
            Some(Browser::Safari) | None => payload.len(),
        };

        let count = payload.len().div_ceil(frame_max);
        for (index, part) in payload.chunks(frame_max).enumerate() {
            let is_first = index == 0;
            let opcode = if is_first {
                Opcode::Binary
            } else {
                Opcode::Continuation
            };
            let head = FrameHeader {
                is_final: index + 1 == count,
                is_compressed: is_first,
                ..FrameHeader::new(opcode, part.len())
            };
            head.write(out);
            out.extend_from_slice(part);
        }
    }

    fn write_frame(&mut self, opcode: Opcode, payload: &[u8], out: &mut Vec<u8>) {
        let mask = self.mask_rng.as_mut().map(|masks| {
            let [a, b, c, d, ..] = masks.next_u64().to_le_bytes();
            [a, b, c, d]
        });
        let plain = FrameHeader::new(opcode, payload.len());
        FrameHeader { mask, ..plain }.write(out);
        let payload_offset = out.len();
        out.extend_from_slice(payload);
        if let Some(mask) = mask {
            unmask(&mut out[payload_offset..], mask, 0);
        }
    }
}

/// Maximum inflated size of a compressed message.
fn inflated_max(policy: &Policy, is_authenticated: bool) -> usize {
    if is_authenticated {
        policy.payload_max.max(UNAUTHENTICATED_BYTES_MAX)
    } else {
        UNAUTHENTICATED_BYTES_MAX
    }
}

/// Passes inflated bytes to the session, and buffers those that exceed its budget.
fn feed_session(chunk: &mut [u8], session: &mut impl Reader, unread: &mut Vec<u8>) {
    let has_budget = session.charge(chunk.len() / cost::INFLATED_BYTES);
    let consumed = if !chunk.is_empty() && unread.is_empty() && has_budget {
        session.read(chunk)
    } else {
        0
    };
    unread.extend_from_slice(&chunk[consumed..]);
}

/// Builds the payload of a close frame, truncating a long text.
fn close_payload(code: u16, text: &str) -> Vec<u8> {
    let mut payload = code.to_be_bytes().to_vec();
    let mut end = text.len().min(CONTROL_BYTES_MAX - payload.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    payload.extend_from_slice(&text.as_bytes()[..end]);
    payload
}

#[cfg(test)]
mod tests;
