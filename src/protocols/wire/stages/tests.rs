//! Tests of a connection's stages, with rustls's client as the peer.

use super::*;
use crate::wire::tls::pair::{Peer, TestTlsEnvironment, tls_block};
use rustls::crypto::aws_lc_rs;

/// A session that consumes at most `budget` bytes.
#[derive(Default)]
struct Session {
    read: Vec<u8>,
    budget: usize,
}

impl Reader for Session {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        let taken = bytes.len().min(self.budget);
        self.read.extend_from_slice(&bytes[..taken]);
        self.budget -= taken;
        taken
    }

    fn charge(&mut self, _steps: usize) -> bool {
        self.budget > 0
    }

    fn is_authenticated(&self) -> bool {
        true
    }
}

/// Returns the bytes on the wire for a batch.
fn seal(stages: &mut Stages, batch: &[u8]) -> Vec<u8> {
    let mut sent = Vec::new();
    let sealed = stages.seal(
        std::iter::once(batch),
        batch.len(),
        &mut Codec::default(),
        &mut sent,
    );
    sealed.expect("a fresh key");
    sent
}

/// A connection after its TLS handshake, and its client.
fn secure() -> (Stages, Peer) {
    let world = TestTlsEnvironment::new();
    let client = world.client(aws_lc_rs::default_provider(), None);
    let mut peer = Peer::new(client, "localhost");
    let mut stages = Stages::new(Arc::new(ListenerPolicy {
        tls: Some(world.acceptor(&tls_block())),
        ..ListenerPolicy::default()
    }));
    for _ in 0..10 {
        match stages.advance(MonoTime::ZERO) {
            Some(Step::SendInfo(_)) => assert_eq!(seal(&mut stages, b"INFO"), b"INFO"),
            Some(Step::Open(established)) => {
                let (info, rest) = stages.establish(established);
                assert!(info.tls.is_some() && rest.is_empty() && !stages.is_empty());
                return (stages, peer);
            }
            Some(Step::Reject(rejection)) => panic!("{rejection:?}"),
            Some(Step::SetPeerAddress(_) | Step::TlsStarted) => {}
            None => {
                peer.receive(&stages.take_outgoing());
                let handshake = stages.handshake().expect("it is not over");
                handshake.handle_input(&peer.take_output());
            }
        }
    }
    panic!("both sides wait for each other");
}

#[test]
fn batches_leave_sealed_behind_what_the_stages_owe() {
    let (mut stages, mut peer) = secure();
    assert!(stages.has_pending_output(), "a session ticket");
    let sent = seal(&mut stages, b"MSG");
    assert!(!stages.has_pending_output());
    peer.receive(&sent);
    stages.queue_close();
    peer.receive(&stages.take_outgoing());
    assert_eq!((&peer.error, &peer.received[..]), (&None, &b"MSG"[..]));
    stages.queue_close();
    assert!(!stages.has_pending_output(), "once is enough");
}

#[test]
fn bytes_beyond_the_budget_come_again() {
    let (mut stages, mut peer) = secure();
    let mut sealed = peer.send(b"PING");
    let first_record = sealed.len();
    sealed.extend(peer.send(b"PONG"));
    let mut session = Session {
        budget: 3,
        ..Session::default()
    };
    let intake = stages.open(&mut sealed, &mut Codec::default(), &mut session);
    assert_eq!(
        (intake.consumed, &intake.unread[..]),
        (first_record, &b"G"[..])
    );
    session.budget = 100;
    let intake = stages.open(
        &mut sealed[first_record..],
        &mut Codec::default(),
        &mut session,
    );
    assert!(intake.unread.is_empty() && intake.end.is_none());
    assert_eq!(session.read, b"PINPONG");
}

#[test]
fn a_connection_without_tls_has_no_stages_after_its_proxy_header() {
    let mut stages = Stages::new(Arc::new(ListenerPolicy {
        proxy_protocol: true,
        ..ListenerPolicy::default()
    }));
    assert!(matches!(
        stages.advance(MonoTime::ZERO),
        Some(Step::SendInfo(_))
    ));
    let handshake = stages.handshake().expect("it is not over");
    handshake.handle_input(b"PROXY UNKNOWN\r\nPING\r\n");
    let Some(Step::Open(established)) = stages.advance(MonoTime::ZERO) else {
        panic!("the header is whole");
    };
    assert_eq!(
        stages.establish(established),
        (HandshakeInfo::default(), b"PING\r\n".to_vec())
    );
    assert!(stages.is_empty());
}

#[test]
fn masked_frames_pass_s2_in_any_chunks_and_with_any_budget() {
    use crate::wire::websocket::Policy;
    use trunkline_base::secrets::Secrets;
    let batches = [b"LMSG a 1\r\nx\r\n".repeat(9000), b"PING\r\n".to_vec()];
    for (chunk, budget) in [(1, 70_000), (7, 1000), (1 << 20, 5), (1 << 20, 1 << 20)] {
        let policy = Policy {
            options: Default::default(),
            payload_max: 0,
            accepts_leafs: true,
            accepts_mqtt: false,
        };
        let mut leaf = Stages::default();
        let mut hub = Stages::default();
        leaf.enable_framing(Framing::dialled(Some(Secrets::from_seed(7))));
        hub.enable_framing(Framing::new(Arc::new(policy), Default::default()));
        leaf.enable_s2(S2::new(true));
        hub.enable_s2(S2::new(true));
        let mut sent: Vec<u8> = batches.iter().flat_map(|it| seal(&mut leaf, it)).collect();
        assert!(crate::wire::s2::is_stream_start(&sent));
        let mut session = Session::default();
        for mut bytes in sent.chunks_mut(chunk) {
            while !bytes.is_empty() {
                session.budget = budget;
                let mut intake = hub.open(bytes, &mut Codec::default(), &mut session);
                assert!(intake.end.is_none() && intake.unread.len() <= 64 << 10);
                session.read.append(&mut intake.unread);
                bytes = &mut bytes[intake.consumed..];
            }
        }
        assert!(session.read == batches.concat(), "{chunk} {budget}");
    }
}
