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
use super::codec::{Codec, Inflation, Unreadable};
use super::head::{CONTROL_BYTES_MAX, Head, Opcode, PartialHead, Violation, unmask};
use crate::wire::stages::{Intake, Reader, StreamEnd};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Websocket;

/// Batches up to this size are not compressed, as in nats-server.
const COMPRESSED_MIN: usize = 64;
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
    pub without_masks: bool,
    pub browser: Option<Browser>,
    /// The response names the subprotocol `mqtt`.
    pub names_mqtt: bool,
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
    agreement: NegotiatedOptions,
    head: PartialHead,
    /// The frame whose payload is being received.
    frame: Option<Frame>,
    /// The message whose final frame is still outstanding.
    message: Option<Message>,
    /// The payload of the control frame being received.
    control: Vec<u8>,
    /// The payload of a ping that has not been answered.
    ping: Option<Vec<u8>>,
    close_payload: ClosePayload,
    /// Generates the masks on a connection that this server dialled.
    masks: Option<Box<Secrets>>,
}

#[derive(Clone, Copy, Debug)]
struct Frame {
    head: Head,
    /// Number of payload bytes received so far.
    taken: u64,
}

#[derive(Debug)]
enum Message {
    Plain,
    Compressed(Inflation),
}

/// The payload of the close frame.
#[derive(Debug)]
enum ClosePayload {
    Unknown,
    Settled(Vec<u8>),
    Said,
}

/// Why reading ends.
enum End {
    Closed,
    Broken(Violation),
}

impl From<Violation> for End {
    fn from(text: Violation) -> End {
        End::Broken(text)
    }
}

impl From<Unreadable> for End {
    fn from(why: Unreadable) -> End {
        let text = match why {
            Unreadable::TooLong => "compressed message is too long",
            Unreadable::Damaged => "invalid compressed message",
        };
        End::Broken(text.to_owned())
    }
}

impl Framing {
    pub fn new(policy: Arc<Policy>, agreement: NegotiatedOptions) -> Framing {
        Framing {
            policy,
            agreement,
            head: PartialHead::default(),
            frame: None,
            message: None,
            control: Vec::new(),
            ping: None,
            close_payload: ClosePayload::Unknown,
            masks: None,
        }
    }

    /// Creates the framing for a connection that this server dialled. Without `masks`, frames are
    /// sent unmasked.
    pub fn dialled(masks: Option<Secrets>) -> Framing {
        let policy = Policy {
            options: Websocket::default(),
            payload_max: 0,
            takes_leafs: false,
            takes_mqtt: false,
        };
        let agreement = NegotiatedOptions {
            without_masks: true,
            ..NegotiatedOptions::default()
        };
        Framing {
            masks: masks.map(Box::new),
            ..Framing::new(Arc::new(policy), agreement)
        }
    }

    /// Passes the payloads of frames to the session, until the budget is spent.
    pub fn open(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
    ) -> Intake {
        let mut intake = Intake::default();
        while intake.taken < bytes.len() {
            let rest = &mut bytes[intake.taken..];
            match self.open_some(rest, codec, session, &mut intake.unread) {
                Ok(taken) => intake.taken += taken,
                Err(end) => {
                    intake.taken = bytes.len();
                    intake.end = Some(self.end(end));
                }
            }
            if !session.pay(price::OPERATION) || !intake.unread.is_empty() {
                break;
            }
        }
        intake
    }

    /// Reads a frame header or part of a payload. Returns the number of bytes consumed.
    fn open_some(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
        unread: &mut Vec<u8>,
    ) -> Result<usize, End> {
        let Some(mut frame) = self.frame.take() else {
            let (taken, head) = self.head.read(bytes)?;
            if let Some(head) = head {
                self.begin(head, codec)?;
                let frame = Frame { head, taken: 0 };
                self.go_on(frame, codec, session, unread)?;
            }
            return Ok(taken);
        };
        let left = usize::try_from(frame.head.len - frame.taken).unwrap_or(usize::MAX);
        let mut part = left.min(bytes.len());
        if matches!(self.message, Some(Message::Compressed(_))) {
            part = part.min(COMPRESSED_PART_MAX);
        }
        let part = &mut bytes[..part];
        if let Some(mask) = frame.head.mask {
            unmask(part, mask, frame.taken);
        }
        frame.taken += part.len() as u64;
        if frame.head.opcode.is_control() {
            self.control.extend_from_slice(part);
        } else if let Some(Message::Compressed(message)) = &mut self.message {
            let max = longest(&self.policy, session.is_known());
            codec.inflate_part(message, part, max, |piece| pass_on(piece, session, unread))?;
            session.pay(part.len() * price::COMPRESSED_BYTE);
        } else {
            let taken = session.read(part);
            unread.extend_from_slice(&part[taken..]);
        }
        let taken = part.len();
        self.go_on(frame, codec, session, unread)?;
        Ok(taken)
    }

    /// Checks that this frame is valid in the current state, and starts a message if it opens one.
    fn begin(&mut self, head: Head, codec: &mut Codec) -> Result<(), Violation> {
        let fault = if head.mask.is_none() && !self.agreement.without_masks {
            "mask bit missing"
        } else if head.opcode.is_control() {
            self.control.clear();
            return Ok(());
        } else if head.is_compressed && !self.agreement.compresses {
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
                        Message::Compressed(codec.begin())
                    } else {
                        Message::Plain
                    });
                    return Ok(());
                }
            }
        };
        Err(fault.to_owned())
    }

    /// Waits for the rest of a frame, or handles the frame if it is complete.
    fn go_on(
        &mut self,
        frame: Frame,
        codec: &mut Codec,
        session: &mut impl Reader,
        unread: &mut Vec<u8>,
    ) -> Result<(), End> {
        if frame.taken < frame.head.len {
            self.frame = Some(frame);
            return Ok(());
        }
        match frame.head.opcode {
            Opcode::Ping => self.ping = Some(std::mem::take(&mut self.control)),
            Opcode::Pong => {}
            Opcode::Close => return Err(self.handle_close_frame()),
            _ if !frame.head.is_final => {}
            _ => {
                if let Some(Message::Compressed(message)) = self.message.take() {
                    let max = longest(&self.policy, session.is_known());
                    codec.finish(message, max, |piece| pass_on(piece, session, unread))?;
                    session.pay(price::RECORD);
                }
            }
        }
        Ok(())
    }

    /// Handles the peer's close frame, whose payload is echoed back.
    fn handle_close_frame(&mut self) -> End {
        let payload = std::mem::take(&mut self.control);
        let Some((code, text)) = payload.split_first_chunk::<2>() else {
            if !payload.is_empty() {
                return End::Broken("close frame payload cannot be 1 byte".to_owned());
            }
            self.settle(payload);
            return End::Closed;
        };
        let code = u16::from_be_bytes(*code);
        // The status codes that a peer may send (RFC 6455 §7.4).
        if !matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
            return End::Broken(format!("invalid close status code {code}"));
        }
        let answer = match str::from_utf8(text) {
            Ok(_) => payload,
            Err(_) => close_payload(1007, "invalid utf8 body in close frame"),
        };
        self.settle(answer);
        End::Closed
    }

    fn end(&mut self, end: End) -> StreamEnd {
        match end {
            End::Closed => StreamEnd::Closed,
            End::Broken(text) => {
                self.settle(close_payload(1002, &text));
                StreamEnd::Malformed(text)
            }
        }
    }

    /// Sets the code and text of the close frame. The first call wins.
    pub fn part(&mut self, code: u16, text: &str) {
        self.settle(close_payload(code, text));
    }

    fn settle(&mut self, payload: Vec<u8>) {
        if matches!(self.close_payload, ClosePayload::Unknown) {
            self.close_payload = ClosePayload::Settled(payload);
        }
    }

    /// Appends the close frame to `into`. Idempotent.
    pub fn say_goodbye(&mut self, into: &mut Vec<u8>) {
        let payload = match std::mem::replace(&mut self.close_payload, ClosePayload::Said) {
            ClosePayload::Unknown => Vec::new(),
            ClosePayload::Settled(payload) => payload,
            ClosePayload::Said => return,
        };
        self.write_frame(Opcode::Close, &payload, into);
    }

    /// Whether a pong is pending.
    pub fn has_pending_pong(&self) -> bool {
        self.ping.is_some()
    }

    /// Appends the pending pong to `into`, if any.
    pub fn write_pending_pong(&mut self, into: &mut Vec<u8>) {
        if let Some(payload) = self.ping.take() {
            self.write_frame(Opcode::Pong, &payload, into);
        }
    }

    /// Whether the next batch is compressed, unless it is very short.
    #[inline]
    pub fn deflates(&self, codec: &Codec) -> bool {
        self.agreement.compresses && codec.may_deflate()
    }

    /// Appends the prefix for a batch of `len` bytes: any pending pong, and the frame header if the
    /// batch can be sent unchanged. Returns whether it can. If not, call [`Framing::wrap`].
    #[inline]
    pub fn begin_batch(&mut self, len: usize, codec: &Codec, into: &mut Vec<u8>) -> bool {
        self.write_pending_pong(into);
        let is_split = self.agreement.browser.is_some() && len > BROWSER_FRAME_MAX;
        let is_deflated = self.deflates(codec) && len > COMPRESSED_MIN;
        let is_plain = !is_split && !is_deflated && self.masks.is_none();
        if is_plain {
            Head::of(Opcode::Binary, len).write(into);
        }
        is_plain
    }

    /// Appends a batch that must be compressed, split or masked.
    pub fn wrap<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        codec: &mut Codec,
        into: &mut Vec<u8>,
    ) {
        let mut whole = Vec::new();
        if !self.deflates(codec) {
            slices.for_each(|slice| whole.extend_from_slice(slice));
            // Without compression, a batch is here either to be masked or to be split for a
            // browser.
            let frame_max = self
                .masks
                .as_ref()
                .map_or(BROWSER_FRAME_MAX, |_| usize::MAX);
            for part in whole.chunks(frame_max) {
                self.write_frame(Opcode::Binary, part, into);
            }
            return;
        }
        codec.deflate(slices, &mut whole);
        let frame_max = match self.agreement.browser {
            Some(Browser::Other) => BROWSER_FRAME_MAX,
            Some(Browser::Safari) | None => whole.len(),
        };
        let count = whole.len().div_ceil(frame_max);
        for (index, part) in whole.chunks(frame_max).enumerate() {
            let is_first = index == 0;
            let opcode = if is_first {
                Opcode::Binary
            } else {
                Opcode::Continuation
            };
            let head = Head {
                is_final: index + 1 == count,
                is_compressed: is_first,
                ..Head::of(opcode, part.len())
            };
            head.write(into);
            into.extend_from_slice(part);
        }
    }

    fn write_frame(&mut self, opcode: Opcode, payload: &[u8], into: &mut Vec<u8>) {
        let mask = self.masks.as_mut().map(|masks| {
            let [a, b, c, d, ..] = masks.next_u64().to_le_bytes();
            [a, b, c, d]
        });
        let plain = Head::of(opcode, payload.len());
        Head { mask, ..plain }.write(into);
        let payload_at = into.len();
        into.extend_from_slice(payload);
        if let Some(mask) = mask {
            unmask(&mut into[payload_at..], mask, 0);
        }
    }
}

/// Maximum inflated size of a compressed message.
fn longest(policy: &Policy, is_known: bool) -> usize {
    if is_known {
        policy.payload_max.max(UNAUTHENTICATED_BYTES_MAX)
    } else {
        UNAUTHENTICATED_BYTES_MAX
    }
}

/// Passes inflated bytes to the session, and buffers those that exceed its budget.
fn pass_on(piece: &mut [u8], session: &mut impl Reader, unread: &mut Vec<u8>) {
    let has_room = session.pay(piece.len() / price::INFLATED_BYTES);
    let taken = if !piece.is_empty() && unread.is_empty() && has_room {
        session.read(piece)
    } else {
        0
    };
    unread.extend_from_slice(&piece[taken..]);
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
