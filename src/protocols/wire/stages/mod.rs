//! The stages between one socket and its session. *Hot path* with TLS; a plain connection has none.
//!
//! A *stage* transforms bytes: TLS, WebSocket framing or S2 compression. To *open* is to decode
//! input, and to *seal* is to encode output. Each stage has a slot, and the slots have a fixed
//! order. An empty slot costs one check.
//!
//! ```text
//! received bytes ─► handshake                 until the session begins
//! received bytes ─► tls: decrypts in place ─► websocket: unmasks in place ─► session
//!  session batch ─► websocket: frames ─► tls: encrypts ─► socket
//!                    (between servers, s2 stands between tls and websocket)
//! ```
//!
//! To add a stage, give it a slot here:
//! - `handshake::Established` carries it, and [`Stages::establish`] installs it;
//! - in [`Stages::open`], it decodes the previous stage's output;
//! - in [`Stages::seal`], it encodes the batch before the other stages do;
//! - in [`Stages::queue_close`], it closes before the others do.
//!
//! Invariants
//! - Session output during the handshake (`INFO`) is sent unchanged. Later batches are sealed.
//! - `outgoing` is sent before any batch that is sealed after it.
//! - `Stages` is not tied to a shard, and can move to another shard with its socket.

use super::handshake::{Established, Handshake, HandshakeInfo, Step};
use super::listener::ListenerPolicy;
use super::s2::S2;
use super::tls::stream::{Ending, KeysExhausted, Opened, Stream};
use super::websocket::codec::Codec;
use super::websocket::framing::Framing;
use std::sync::Arc;
use trunkline_base::clock::Now;

/// The stages of one connection.
#[derive(Debug, Default)]
pub struct Stages {
    /// Present until the session starts.
    handshake: Option<Box<Handshake>>,
    tls: Option<Box<Stream>>,
    websocket: Option<Box<Framing>>,
    s2: Option<Box<S2>>,
    /// Output that the stages generate themselves: handshakes, alerts, key updates.
    outgoing: Vec<u8>,
}

/// The consumer of a stage's decoded bytes: the next stage, or the session.
pub trait Reader {
    /// Consumes bytes, possibly modifying them in place. Returns the number consumed, which is all
    /// of them unless the budget is exhausted.
    fn read(&mut self, bytes: &mut [u8]) -> usize;

    /// Charges a stage's work to the budget. Returns whether the budget allows more.
    fn pay(&mut self, steps: usize) -> bool;

    /// Whether the client has authenticated. Until then, stages buffer very little.
    fn is_known(&self) -> bool;
}

/// The result of passing received bytes through the stages.
#[derive(Debug, Default)]
pub struct Intake {
    /// Number of bytes consumed. The remainder must be passed again, before any later input.
    pub taken: usize,
    /// Decoded bytes that the session did not consume. It must receive them before any others.
    pub unread: Vec<u8>,
    /// Decrypted bytes that follow `unread`, to be passed to [`Stages::open_decrypted`].
    pub decrypted: Vec<u8>,
    /// Set if the stream ended after `unread`.
    pub end: Option<StreamEnd>,
}

/// How a stage's stream ended. The texts are for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The peer closed the stream cleanly.
    Closed,
    Tls(String),
    /// The peer violated the WebSocket or S2 protocol.
    Malformed(String),
}

impl Stages {
    /// Creates the stages of a new connection from its listener's policy.
    pub fn new(listener_policy: Arc<ListenerPolicy>) -> Stages {
        Stages {
            handshake: Some(Box::new(Handshake::new(listener_policy))),
            ..Stages::default()
        }
    }

    /// Creates the stages of a WebSocket whose handshake another thread performed.
    pub fn relayed(framing: Box<Framing>) -> Stages {
        Stages {
            websocket: Some(framing),
            ..Stages::default()
        }
    }

    /// Creates the stages of a route whose TLS handshake another thread performed.
    pub fn encrypted(tls: Stream) -> Stages {
        Stages {
            tls: Some(Box::new(tls)),
            ..Stages::default()
        }
    }

    /// Enables WebSocket framing in both directions of a dialled link.
    pub fn frame(&mut self, framing: Framing) {
        self.websocket = Some(Box::new(framing));
    }

    /// Enables S2 in both directions of a link. No decoded bytes may be pending.
    pub fn compress(&mut self, s2: S2) {
        self.s2 = Some(Box::new(s2));
    }

    /// The S2 stage of a route that negotiated compression.
    pub fn s2(&mut self) -> Option<&mut S2> {
        self.s2.as_deref_mut()
    }

    /// The handshake, while it is in progress.
    pub fn handshake(&mut self) -> Option<&mut Handshake> {
        self.handshake.as_deref_mut()
    }

    /// Returns the next handshake step, or `None` if more bytes or time are needed.
    pub fn advance(&mut self, now: Now) -> Option<Step> {
        let handshake = self.handshake.as_mut()?;
        handshake.advance(now, &mut self.outgoing)
    }

    /// Ends the handshake and installs the negotiated stages. Returns the client information, and
    /// the bytes received after the handshake, which have not passed through those stages yet.
    pub fn establish(&mut self, established: Established) -> (HandshakeInfo, Vec<u8>) {
        let (tls, secured) = established.secure.unzip();
        let (websocket, introduction) = established.websocket.unzip();
        self.tls = tls;
        self.websocket = websocket;
        let handshake = self.handshake.take();
        let rest = handshake.map_or_else(Vec::new, |mut handshake| handshake.take_rest());
        let facts = HandshakeInfo {
            secured,
            introduction,
        };
        (facts, rest)
    }

    /// Whether all slots are empty: the connection needs no stages any more.
    pub fn is_empty(&self) -> bool {
        let has_framing = self.websocket.is_some() || self.s2.is_some();
        self.handshake.is_none() && self.tls.is_none() && !has_framing
    }

    /// Passes received bytes through the stages to the session, as far as the budget allows.
    pub fn open(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
    ) -> Intake {
        let Some(tls) = &mut self.tls else {
            return self.open_decrypted(bytes, codec, session);
        };
        let mut intake = Intake::default();
        let websocket = &mut self.websocket;
        let s2 = &mut self.s2;
        let opened = tls.open(bytes, &mut self.outgoing, |record| {
            let price = record.price();
            if let Opened::Data(plain) = record {
                let inner = open_decrypted(websocket, s2, plain, codec, session);
                intake.decrypted.extend_from_slice(&plain[inner.taken..]);
                intake.unread = inner.unread;
                intake.end = inner.end;
            }
            let has_more = intake.unread.is_empty() && intake.decrypted.is_empty();
            session.pay(price) && has_more && intake.end.is_none()
        });
        match opened {
            Ok(taken) => intake.taken = taken,
            Err(ending) => {
                intake.taken = bytes.len();
                intake.end.get_or_insert(match ending {
                    Ending::Closed => StreamEnd::Closed,
                    Ending::Broken(text) => StreamEnd::Tls(text),
                });
            }
        }
        intake
    }

    /// Like [`Stages::open`], for bytes that are past the TLS stage.
    pub fn open_decrypted(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
    ) -> Intake {
        open_decrypted(&mut self.websocket, &mut self.s2, bytes, codec, session)
    }

    /// Whether [`Stages::seal`] would deflate the next batch, which is slow.
    #[inline]
    pub fn would_deflate(&self, codec: &Codec) -> bool {
        let websocket = self.websocket.as_ref();
        websocket.is_some_and(|websocket| websocket.deflates(codec))
    }

    /// Returns `true` if a batch of `len` bytes can be sent unchanged after the prefix that this
    /// call appends to `into`. Otherwise, call [`Stages::seal`] with the same `into`.
    pub fn write_head(&mut self, len: usize, codec: &Codec, into: &mut Vec<u8>) -> bool {
        let (None, None, Some(websocket)) = (&self.tls, &self.s2, &mut self.websocket) else {
            return false;
        };
        into.append(&mut self.outgoing);
        websocket.begin_batch(len, codec, into)
    }

    /// Appends to `into` any pending output of the stages, followed by the encoded form of a
    /// session's batch. `slices` have `len` bytes in total.
    ///
    /// # Errors
    /// If the connection must be closed. `into` is then empty.
    pub fn seal<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        codec: &mut Codec,
        into: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        // Handshake output must follow the `INFO` that starts the handshake.
        if self.handshake.is_none() {
            into.append(&mut self.outgoing);
        }
        let Some(websocket) = &mut self.websocket else {
            return self.pack(slices, len, codec, into);
        };
        let mut framed = codec.take_buffer();
        let sealed = if websocket.begin_batch(len, codec, &mut framed) {
            let whole = framed.len() + len;
            #[expect(
                clippy::map_identity,
                reason = "the slices get the lifetime of the head"
            )]
            let slices = slices.map(|slice| slice);
            self.pack(
                std::iter::once(&framed[..]).chain(slices),
                whole,
                codec,
                into,
            )
        } else {
            websocket.wrap(slices, codec, &mut framed);
            self.pack(std::iter::once(&framed[..]), framed.len(), codec, into)
        };
        codec.give_back(framed);
        sealed
    }

    /// Passes frames through S2 and TLS.
    fn pack<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        codec: &mut Codec,
        into: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        let Some(s2) = &mut self.s2 else {
            return self.encrypt(slices, len, into);
        };
        let mut packed = codec.take_buffer();
        s2.wrap(slices, &mut packed);
        let sealed = self.encrypt(std::iter::once(&packed[..]), packed.len(), into);
        codec.give_back(packed);
        sealed
    }

    fn encrypt<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        into: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        let Some(tls) = &mut self.tls else {
            into.reserve(len);
            slices.for_each(|slice| into.extend_from_slice(slice));
            return Ok(());
        };
        let sealed = tls.seal(slices, len, into);
        // Keep the bytes written so far as pending output of the stages, and leave `out` empty.
        if sealed.is_err() {
            std::mem::swap(&mut self.outgoing, into);
        }
        sealed
    }

    /// Records why the session ended, for the stages that report it to the peer.
    pub fn part(&mut self, code: u16, text: &str) {
        if let Some(websocket) = &mut self.websocket {
            websocket.part(code, text);
        }
    }

    /// Queues the stages' close messages. Idempotent.
    pub fn say_goodbye(&mut self) {
        if let Some(websocket) = &mut self.websocket {
            let mut close = Vec::new();
            websocket.say_goodbye(&mut close);
            self.owe(&close);
        }
        if let Some(tls) = &mut self.tls {
            tls.close_notify(&mut self.outgoing);
        }
    }

    /// Adds a frame to `outgoing`.
    fn owe(&mut self, frame: &[u8]) {
        if frame.is_empty() {
            return;
        }
        let mut packed = Vec::new();
        let frame = self.s2.as_mut().map_or(frame, |s2| {
            s2.wrap(std::iter::once(frame), &mut packed);
            &packed
        });
        match &mut self.tls {
            None => self.outgoing.extend_from_slice(frame),
            Some(tls) => {
                // If the keys are exhausted, the connection is about to close anyway.
                let _ = tls.seal(std::iter::once(frame), frame.len(), &mut self.outgoing);
            }
        }
    }

    /// Whether the stages have pending output of their own.
    pub fn has_pending_output(&self) -> bool {
        let websocket = self.websocket.as_ref();
        !self.outgoing.is_empty() || websocket.is_some_and(|websocket| websocket.has_pending_pong())
    }

    /// Takes the stages' own pending output.
    pub fn take_outgoing(&mut self) -> Vec<u8> {
        if let Some(websocket) = &mut self.websocket {
            let mut pong = Vec::new();
            websocket.write_pending_pong(&mut pong);
            self.owe(&pong);
        }
        std::mem::take(&mut self.outgoing)
    }
}

fn open_decrypted(
    websocket: &mut Option<Box<Framing>>,
    s2: &mut Option<Box<S2>>,
    bytes: &mut [u8],
    codec: &mut Codec,
    session: &mut impl Reader,
) -> Intake {
    match (websocket, s2) {
        (Some(websocket), None) => websocket.open(bytes, codec, session),
        (Some(websocket), Some(s2)) => open_both(websocket, s2, bytes, codec, session),
        (None, Some(s2)) => s2.open(bytes, session),
        (None, None) => {
            let taken = session.read(bytes);
            Intake {
                taken: bytes.len(),
                unread: bytes[taken..].to_vec(),
                ..Intake::default()
            }
        }
    }
}

/// Decodes WebSocket frames inside an S2 stream. nats-server compresses whole frames, not their
/// payloads.
fn open_both(
    websocket: &mut Framing,
    s2: &mut S2,
    bytes: &[u8],
    codec: &mut Codec,
    session: &mut impl Reader,
) -> Intake {
    let mut frames = Unframing {
        websocket,
        codec,
        session: Keeping {
            session,
            unread: Vec::new(),
        },
        end: None,
    };
    let outer = s2.open(bytes, &mut frames);
    Intake {
        taken: frames.end.as_ref().map_or(outer.taken, |_| bytes.len()),
        unread: frames.session.unread,
        end: frames.end.or(outer.end),
        ..Intake::default()
    }
}

/// Decodes all frames of an S2 block, so that nothing is buffered between the two stages.
struct Unframing<'a, R> {
    websocket: &'a mut Framing,
    codec: &'a mut Codec,
    session: Keeping<'a, R>,
    end: Option<StreamEnd>,
}

impl<R: Reader> Reader for Unframing<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let mut taken = 0;
        while taken < bytes.len() && self.end.is_none() {
            let rest = &mut bytes[taken..];
            let session = &mut self.session;
            let mut intake = self.websocket.open(rest, self.codec, session);
            session.unread.append(&mut intake.unread);
            taken += intake.taken;
            self.end = intake.end;
        }
        bytes.len()
    }

    fn pay(&mut self, steps: usize) -> bool {
        self.session.pay(steps) && self.session.unread.is_empty() && self.end.is_none()
    }

    fn is_known(&self) -> bool {
        self.session.is_known()
    }
}

/// Buffers the bytes that the session has no budget for.
struct Keeping<'a, R> {
    session: &'a mut R,
    unread: Vec<u8>,
}

impl<R: Reader> Reader for Keeping<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let taken = if self.unread.is_empty() {
            self.session.read(bytes)
        } else {
            0
        };
        self.unread.extend_from_slice(&bytes[taken..]);
        bytes.len()
    }

    fn pay(&mut self, steps: usize) -> bool {
        self.session.pay(steps)
    }

    fn is_known(&self) -> bool {
        self.session.is_known()
    }
}

#[cfg(test)]
mod tests;
