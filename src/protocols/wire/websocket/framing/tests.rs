//! Tests of incoming and outgoing frames, split at arbitrary points.

use super::*;
use proptest::prelude::*;
use trunkline_configuration::config::Websocket;

const MASK: [u8; 4] = [1, 20, 133, 240];

/// A session that consumes at most `budget` bytes.
#[derive(Default)]
struct Session {
    read: Vec<u8>,
    budget: usize,
    is_known: bool,
    /// The steps charged by the stage, and their limit.
    paid: usize,
    steps_max: Option<usize>,
}

impl Session {
    fn with(budget: usize) -> Session {
        Session {
            budget,
            is_known: true,
            ..Session::default()
        }
    }
}

impl Reader for Session {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let taken = bytes.len().min(self.budget);
        self.read.extend_from_slice(&bytes[..taken]);
        self.budget -= taken;
        taken
    }

    fn charge(&mut self, steps: usize) -> bool {
        self.paid += steps;
        self.budget > 0 && self.steps_max.is_none_or(|max| self.paid < max)
    }

    fn is_authenticated(&self) -> bool {
        self.is_known
    }
}

fn framing(agreement: NegotiatedOptions) -> Framing {
    let policy = Policy {
        options: Websocket::default(),
        payload_max: 100_000,
        accepts_leafs: false,
        accepts_mqtt: false,
    };
    Framing::new(Arc::new(policy), agreement)
}

fn compressing() -> Framing {
    framing(NegotiatedOptions {
        compresses: true,
        ..NegotiatedOptions::default()
    })
}

/// A frame as a client sends it.
fn frame(opcode: Opcode, is_final: bool, is_compressed: bool, payload: &[u8]) -> Vec<u8> {
    let head = FrameHeader {
        is_final,
        is_compressed,
        mask: Some(MASK),
        ..FrameHeader::new(opcode, payload.len())
    };
    let mut bytes = Vec::new();
    head.write(&mut bytes);
    let start = bytes.len();
    bytes.extend_from_slice(payload);
    unmask(&mut bytes[start..], MASK, 0);
    bytes
}

/// Bytes that cannot be compressed.
fn noise(len: usize) -> Vec<u8> {
    let mixed = |n: usize| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()[0];
    (0..len).map(mixed).collect()
}

fn message(payload: &[u8]) -> Vec<u8> {
    frame(Opcode::Binary, true, false, payload)
}

fn open(framing: &mut Framing, mut bytes: Vec<u8>, session: &mut Session) -> DecodeResult {
    framing.open(&mut bytes, &mut Codec::default(), session)
}

/// Why the stream ends with these bytes, and the close frame that answers them.
fn end_of(framing: &mut Framing, bytes: Vec<u8>) -> (Option<StreamEnd>, Vec<u8>) {
    let intake = open(framing, bytes, &mut Session::with(usize::MAX));
    let mut close_payload = Vec::new();
    framing.write_close(&mut close_payload);
    let said = close_payload.len();
    framing.write_close(&mut close_payload);
    assert_eq!(close_payload.len(), said, "once is enough");
    (intake.end, close_payload)
}

proptest! {
    /// Bytes arrive in order, however they are split into frames and reads, and however little the
    /// session consumes at a time.
    #[test]
    fn the_stream_survives_every_cut(
        parts in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..300), 0..3_u8), 1..12),
        reads in prop::collection::vec(1..200_usize, 1..20),
        budget in 1..400_usize,
    ) {
        let mut codec = Codec::default();
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for (payload, kind) in &parts {
            expected.extend_from_slice(payload);
            match kind {
                0 => sent.extend(message(payload)),
                1 => {
                    let half = payload.len() / 2;
                    sent.extend(frame(Opcode::Text, false, false, &payload[..half]));
                    sent.extend(frame(Opcode::Ping, true, false, b"between"));
                    sent.extend(frame(Opcode::Continuation, true, false, &payload[half..]));
                }
                _ => {
                    let mut deflated = Vec::new();
                    codec.deflate(std::iter::once(&payload[..]), &mut deflated);
                    let half = deflated.len() / 2;
                    sent.extend(frame(Opcode::Binary, false, true, &deflated[..half]));
                    sent.extend(frame(Opcode::Continuation, true, false, &deflated[half..]));
                }
            }
        }
        let mut framing = compressing();
        let mut session = Session::with(0);
        let mut left = &mut sent[..];
        for len in reads.iter().cycle() {
            if left.is_empty() {
                break;
            }
            session.budget = budget;
            let len = (*len).min(left.len());
            let intake = framing.open(&mut left[..len], &mut codec, &mut session);
            prop_assert_eq!(intake.end, None);
            session.read.extend(intake.unread);
            left = &mut left[intake.consumed..];
        }
        prop_assert_eq!(session.read, expected);
    }
}

#[test]
fn broken_rules_end_the_connection_with_the_texts_of_nats_server() {
    let unmasked = |payload: &[u8]| {
        let mut bytes = Vec::new();
        framing(NegotiatedOptions::default()).write_frame(Opcode::Binary, payload, &mut bytes);
        bytes
    };
    let begun = || frame(Opcode::Binary, false, false, b"a");
    let close = |code: u16| frame(Opcode::Close, true, false, &code.to_be_bytes());
    for (bytes, text) in [
        (unmasked(b"PING"), "mask bit missing"),
        (
            frame(Opcode::Binary, true, true, b"a"),
            "compressed frame received without negotiated permessage-deflate",
        ),
        (
            [begun(), message(b"b")].concat(),
            "new message started before final frame for previous message was received",
        ),
        (
            frame(Opcode::Continuation, true, false, b"a"),
            "invalid continuation frame",
        ),
        (
            frame(Opcode::Close, true, false, b"a"),
            "close frame payload cannot be 1 byte",
        ),
        (close(999), "invalid close status code 999"),
        (close(1005), "invalid close status code 1005"),
        (close(2000), "invalid close status code 2000"),
    ] {
        let (end, close_payload) = end_of(&mut framing(NegotiatedOptions::default()), bytes);
        assert_eq!(end, Some(StreamEnd::Malformed(text.to_owned())));
        assert_eq!(close_payload[2..4], 1002_u16.to_be_bytes());
        assert_eq!(&close_payload[4..], text.as_bytes());
    }
    let mut without_masks = framing(NegotiatedOptions {
        no_masking: true,
        ..NegotiatedOptions::default()
    });
    let mut session = Session::with(10);
    open(&mut without_masks, unmasked(b"PING"), &mut session);
    assert_eq!(session.read, b"PING");
}

#[test]
fn a_client_that_closes_receives_its_own_reason() {
    let closed = |payload: &[u8]| {
        let bytes = frame(Opcode::Close, true, false, payload);
        end_of(&mut framing(NegotiatedOptions::default()), bytes)
    };
    let own = [&1000_u16.to_be_bytes()[..], b"bye"].concat();
    for (payload, answer) in [
        (&b""[..], &b""[..]),
        (&own, &own),
        (&[3, 232, 0xff], b"\x03\xefinvalid utf8 body in close frame"),
    ] {
        let (end, close_payload) = closed(payload);
        assert_eq!(end, Some(StreamEnd::Closed));
        assert_eq!(&close_payload[2..], answer);
    }
}

#[test]
fn a_session_that_ends_says_why() {
    let mut framing = framing(NegotiatedOptions::default());
    framing.set_close_reason(1008, &"ö".repeat(100));
    let mut close_payload = Vec::new();
    framing.write_close(&mut close_payload);
    assert_eq!(
        close_payload[..4],
        [0x88, 124, 3, 240],
        "122 whole letters' bytes"
    );
}

#[test]
fn the_newest_ping_is_answered() {
    let mut framing = framing(NegotiatedOptions::default());
    for text in ["one", "two"] {
        let ping = frame(Opcode::Ping, true, false, text.as_bytes());
        open(&mut framing, ping, &mut Session::with(10));
    }
    let mut answer = Vec::new();
    framing.write_pending_pong(&mut answer);
    assert_eq!(answer, b"\x8a\x03two");
    assert!(!framing.has_pending_pong());
}

#[test]
fn compressed_messages_have_limits_before_and_after_the_login() {
    let bomb = |len: usize| {
        let mut deflated = Vec::new();
        Codec::default().deflate(std::iter::once(&vec![b'x'; len][..]), &mut deflated);
        frame(Opcode::Binary, true, true, &deflated)
    };
    let is_rejected = |bytes: Vec<u8>, is_known: bool| {
        let mut session = Session::with(usize::MAX);
        session.is_known = is_known;
        open(&mut compressing(), bytes, &mut session).end.is_some()
    };
    assert!(!is_rejected(bomb(100_000), true) && is_rejected(bomb(100_001), true));
    assert!(!is_rejected(bomb(UNAUTHENTICATED_BYTES_MAX), false));
    assert!(is_rejected(bomb(UNAUTHENTICATED_BYTES_MAX + 1), false));
}

#[test]
fn compressed_bytes_that_give_nothing_are_charged_for() {
    let empty_blocks = [0, 0, 0, 0xff, 0xff].repeat(10_000);
    let mut bytes = frame(Opcode::Binary, true, true, &empty_blocks);
    let mut session = Session {
        steps_max: Some(1000),
        ..Session::with(usize::MAX)
    };
    let intake = compressing().open(&mut bytes, &mut Codec::default(), &mut session);
    assert!(intake.end.is_none());
    assert!(intake.consumed < 2 * COMPRESSED_PART_MAX);
}

/// What a client reads from the frames of one batch: the payloads, and the frames' sizes.
fn wrapped(agreement: NegotiatedOptions, batch: &[u8], codec: &mut Codec) -> (Vec<u8>, Vec<usize>) {
    let mut framing = framing(agreement);
    let mut bytes = Vec::new();
    if framing.start_batch(batch.len(), codec, &mut bytes) {
        bytes.extend_from_slice(batch)
    } else {
        framing.wrap(batch.chunks(1_000), codec, &mut bytes)
    }
    let mut plain = Vec::new();
    let mut collected = Vec::new();
    let mut sizes = Vec::new();
    let mut left = &bytes[..];
    let mut is_compressed = false;
    while !left.is_empty() {
        let (taken, head) = PartialHeader::default().read(left).expect("a head");
        let head = head.expect("a whole head");
        let len = usize::try_from(head.len).expect("a size");
        is_compressed |= head.is_compressed;
        collected.extend_from_slice(&left[taken..taken + len]);
        sizes.push(len);
        left = &left[taken + len..];
        if head.is_final {
            if is_compressed {
                let inflated = codec.inflate(&collected, batch.len(), |some| {
                    plain.extend_from_slice(some)
                });
                inflated.expect("a message");
            } else {
                plain.extend_from_slice(&collected);
            }
            collected.clear();
        }
    }
    (plain, sizes)
}

#[test]
fn batches_become_frames_that_the_client_can_read() {
    let batch: Vec<u8> = noise(50_000);
    for compresses in [false, true] {
        for browser in [None, Some(Browser::Safari), Some(Browser::Other)] {
            let agreement = NegotiatedOptions {
                compresses,
                browser,
                ..NegotiatedOptions::default()
            };
            for len in [1, 64, 65, 4_096, 4_097, batch.len()] {
                let (plain, sizes) = wrapped(agreement, &batch[..len], &mut Codec::default());
                assert_eq!(plain, batch[..len]);
                let is_split = match browser {
                    None => false,
                    Some(Browser::Safari) => !compresses,
                    Some(Browser::Other) => true,
                };
                let longest = sizes.iter().max().copied();
                assert!(
                    !is_split || longest <= Some(BROWSER_FRAME_MAX),
                    "{agreement:?}"
                );
                assert!(is_split || sizes.len() == 1, "{agreement:?}");
            }
        }
    }
}

#[test]
fn batches_beyond_the_budget_of_a_turn_leave_uncompressed() {
    let batch = vec![b'a'; 64 * 1024];
    let mut codec = Codec::default();
    for browser in [None, Some(Browser::Safari), Some(Browser::Other)] {
        let agreement = NegotiatedOptions {
            compresses: true,
            browser,
            ..NegotiatedOptions::default()
        };
        codec.start_turn();
        let are_compressed = [(); 3].map(|()| {
            let (plain, sizes) = wrapped(agreement, &batch, &mut codec);
            assert!(plain == batch, "{agreement:?}");
            sizes.iter().sum::<usize>() < batch.len()
        });
        assert_eq!(are_compressed, [true, true, false], "{agreement:?}");
    }
}
