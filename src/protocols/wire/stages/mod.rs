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
use super::tls::stream::{CloseReason, KeysExhausted, Opened, Stream};
use super::websocket::codec::Codec;
use super::websocket::framing::Framing;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;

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

    /// Receives data that an S2 stream carries beside its content. Only backups have any.
    fn read_annex(&mut self, _data: &[u8]) {}

    /// Charges a stage's work to the budget. Returns whether the budget allows more.
    fn charge(&mut self, steps: usize) -> bool;

    /// Whether the client has authenticated. Until then, stages buffer very little.
    fn is_authenticated(&self) -> bool;
}

/// The result of passing received bytes through the stages.
#[derive(Debug, Default)]
pub struct DecodeResult {
    /// Number of bytes consumed. The remainder must be passed again, before any later input.
    pub consumed: usize,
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
    pub fn enable_framing(&mut self, framing: Framing) {
        self.websocket = Some(Box::new(framing));
    }

    /// Enables S2 in both directions of a link. No decoded bytes may be pending.
    pub fn enable_s2(&mut self, s2: S2) {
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
    pub fn advance(&mut self, now: MonoTime) -> Option<Step> {
        let handshake = self.handshake.as_mut()?;
        handshake.advance(now, &mut self.outgoing)
    }

    /// Ends the handshake and installs the negotiated stages. Returns the client information, and
    /// the bytes received after the handshake, which have not passed through those stages yet.
    pub fn establish(&mut self, established: Established) -> (HandshakeInfo, Vec<u8>) {
        let (tls, tls_info) = established.tls.unzip();
        let (websocket, upgrade_info) = established.websocket.unzip();
        self.tls = tls;
        self.websocket = websocket;
        let handshake = self.handshake.take();
        let rest = handshake.map_or_else(Vec::new, |mut handshake| handshake.take_rest());
        let info = HandshakeInfo {
            tls: tls_info,
            websocket: upgrade_info,
        };
        (info, rest)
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
    ) -> DecodeResult {
        let Some(tls) = &mut self.tls else {
            return self.open_decrypted(bytes, codec, session);
        };

        let mut result = DecodeResult::default();
        let websocket = &mut self.websocket;
        let s2 = &mut self.s2;
        let opened = tls.open(bytes, &mut self.outgoing, |record| {
            let cost = record.cost();
            if let Opened::Data(plain) = record {
                let inner = open_decrypted(websocket, s2, plain, codec, session);
                result.decrypted.extend_from_slice(&plain[inner.consumed..]);
                result.unread = inner.unread;
                result.end = inner.end;
            }
            let is_all_consumed = result.unread.is_empty() && result.decrypted.is_empty();
            session.charge(cost) && is_all_consumed && result.end.is_none()
        });

        match opened {
            Ok(consumed) => result.consumed = consumed,
            Err(end) => {
                result.consumed = bytes.len();
                result.end.get_or_insert(match end {
                    CloseReason::Closed => StreamEnd::Closed,
                    CloseReason::Error(text) => StreamEnd::Tls(text),
                });
            }
        }
        result
    }

    /// Like [`Stages::open`], for bytes that are past the TLS stage.
    pub fn open_decrypted(
        &mut self,
        bytes: &mut [u8],
        codec: &mut Codec,
        session: &mut impl Reader,
    ) -> DecodeResult {
        open_decrypted(&mut self.websocket, &mut self.s2, bytes, codec, session)
    }

    /// Whether [`Stages::seal`] would deflate the next batch, which is slow.
    #[inline]
    pub fn would_deflate(&self, codec: &Codec) -> bool {
        let websocket = self.websocket.as_ref();
        websocket.is_some_and(|websocket| websocket.deflates(codec))
    }

    /// Returns `true` if a batch of `len` bytes can be sent unchanged after the prefix that this
    /// call appends to `out`. Otherwise, call [`Stages::seal`] with the same `out`.
    pub fn write_head(&mut self, len: usize, codec: &Codec, out: &mut Vec<u8>) -> bool {
        let (None, None, Some(websocket)) = (&self.tls, &self.s2, &mut self.websocket) else {
            return false;
        };
        out.append(&mut self.outgoing);
        websocket.start_batch(len, codec, out)
    }

    /// Appends to `out` any pending output of the stages, followed by the encoded form of a
    /// session's batch. `slices` have `len` bytes in total.
    ///
    /// # Errors
    /// If the connection must be closed. `out` is then empty.
    pub fn seal<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        codec: &mut Codec,
        out: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        // Handshake output must follow the `INFO` that starts the handshake.
        if self.handshake.is_none() {
            out.append(&mut self.outgoing);
        }

        let Some(websocket) = &mut self.websocket else {
            return self.compress_and_encrypt(slices, len, codec, out);
        };

        let mut framed = codec.take_buffer();
        let sealed = if websocket.start_batch(len, codec, &mut framed) {
            let total_len = framed.len() + len;
            #[expect(
                clippy::map_identity,
                reason = "the slices get the lifetime of the head"
            )]
            let slices = slices.map(|slice| slice);
            self.compress_and_encrypt(
                std::iter::once(&framed[..]).chain(slices),
                total_len,
                codec,
                out,
            )
        } else {
            websocket.wrap(slices, codec, &mut framed);
            self.compress_and_encrypt(std::iter::once(&framed[..]), framed.len(), codec, out)
        };
        codec.return_buffer(framed);
        sealed
    }

    /// Passes frames through S2 and TLS.
    fn compress_and_encrypt<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        codec: &mut Codec,
        out: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        let Some(s2) = &mut self.s2 else {
            return self.encrypt(slices, len, out);
        };
        let mut compressed = codec.take_buffer();
        s2.encode(slices, &mut compressed);
        let sealed = self.encrypt(std::iter::once(&compressed[..]), compressed.len(), out);
        codec.return_buffer(compressed);
        sealed
    }

    fn encrypt<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        let Some(tls) = &mut self.tls else {
            out.reserve(len);
            slices.for_each(|slice| out.extend_from_slice(slice));
            return Ok(());
        };
        let sealed = tls.seal(slices, len, out);
        // Keep the bytes written so far as pending output of the stages, and leave `out` empty.
        if sealed.is_err() {
            std::mem::swap(&mut self.outgoing, out);
        }
        sealed
    }

    /// Records why the session ended, for the stages that report it to the peer.
    pub fn set_close_reason(&mut self, code: u16, text: &str) {
        if let Some(websocket) = &mut self.websocket {
            websocket.set_close_reason(code, text);
        }
    }

    /// Queues the stages' close messages. Idempotent.
    pub fn queue_close(&mut self) {
        if let Some(websocket) = &mut self.websocket {
            let mut close = Vec::new();
            websocket.write_close(&mut close);
            self.queue_frame(&close);
        }
        if let Some(tls) = &mut self.tls {
            tls.close_notify(&mut self.outgoing);
        }
    }

    /// Adds a frame to `outgoing`.
    fn queue_frame(&mut self, frame: &[u8]) {
        if frame.is_empty() {
            return;
        }

        let mut compressed = Vec::new();
        let frame = self.s2.as_mut().map_or(frame, |s2| {
            s2.encode(std::iter::once(frame), &mut compressed);
            &compressed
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
            self.queue_frame(&pong);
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
) -> DecodeResult {
    match (websocket, s2) {
        (Some(websocket), None) => websocket.open(bytes, codec, session),
        (Some(websocket), Some(s2)) => open_s2_websocket(websocket, s2, bytes, codec, session),
        (None, Some(s2)) => s2.open(bytes, session),
        (None, None) => {
            let consumed = session.read(bytes);
            DecodeResult {
                consumed: bytes.len(),
                unread: bytes[consumed..].to_vec(),
                ..DecodeResult::default()
            }
        }
    }
}

/// Decodes WebSocket frames inside an S2 stream. nats-server compresses whole frames, not their
/// payloads.
fn open_s2_websocket(
    websocket: &mut Framing,
    s2: &mut S2,
    bytes: &[u8],
    codec: &mut Codec,
    session: &mut impl Reader,
) -> DecodeResult {
    let mut frames = FrameDecoder {
        websocket,
        codec,
        session: BufferingReader {
            session,
            unread: Vec::new(),
        },
        end: None,
    };
    let outer = s2.open(bytes, &mut frames);
    DecodeResult {
        consumed: frames.end.as_ref().map_or(outer.consumed, |_| bytes.len()),
        unread: frames.session.unread,
        end: frames.end.or(outer.end),
        ..DecodeResult::default()
    }
}

/// Decodes all frames of an S2 block, so that nothing is buffered between the two stages.
struct FrameDecoder<'a, R> {
    websocket: &'a mut Framing,
    codec: &'a mut Codec,
    session: BufferingReader<'a, R>,
    end: Option<StreamEnd>,
}

impl<R: Reader> Reader for FrameDecoder<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let mut consumed = 0;
        while consumed < bytes.len() && self.end.is_none() {
            let rest = &mut bytes[consumed..];
            let session = &mut self.session;
            let mut result = self.websocket.open(rest, self.codec, session);
            session.unread.append(&mut result.unread);
            consumed += result.consumed;
            self.end = result.end;
        }
        bytes.len()
    }

    fn charge(&mut self, steps: usize) -> bool {
        self.session.charge(steps) && self.session.unread.is_empty() && self.end.is_none()
    }

    fn is_authenticated(&self) -> bool {
        self.session.is_authenticated()
    }
}

/// Buffers the bytes that the session has no budget for.
struct BufferingReader<'a, R> {
    session: &'a mut R,
    unread: Vec<u8>,
}

impl<R: Reader> Reader for BufferingReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let consumed = if self.unread.is_empty() {
            self.session.read(bytes)
        } else {
            0
        };
        self.unread.extend_from_slice(&bytes[consumed..]);
        bytes.len()
    }

    fn charge(&mut self, steps: usize) -> bool {
        self.session.charge(steps)
    }

    fn is_authenticated(&self) -> bool {
        self.session.is_authenticated()
    }
}

#[cfg(test)]
mod tests;
