//! A TLS connection in memory, for fuzz targets: rustls's client and the broker's stage. It can
//! also make records with the client's keys that follow no rules.

use crate::size::Size;
use arbitrary::Arbitrary;
use aws_lc_rs::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::pki_types::CertificateDer;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::{
    ClientConfig, ClientConnection, ConnectionTrafficSecrets, ProtocolVersion, RootCertStore,
    version,
};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::config::Tls;
use trunkline::config::tls::{CertificateFiles, HandshakeFirst, TlsVersion};
use trunkline::wire::handshake::{Handshake, Step};
use trunkline::wire::listener::ListenerPolicy;
use trunkline::wire::tls::Acceptor;
use trunkline::wire::tls::acceptor::TlsEnv;
use trunkline::wire::tls::stream::Stream;

/// An established connection.
pub(crate) struct Pair {
    pub(crate) client: ClientConnection,
    pub(crate) stream: Stream,
}

/// Changes one byte in the client's part of the handshake.
#[derive(Arbitrary, Debug)]
pub(crate) struct Damage {
    at: u16,
    by: u8,
}

/// The configurations of both ends.
struct Parts {
    listener_policy: Arc<ListenerPolicy>,
    /// For TLS 1.2 and 1.3.
    clients: [Arc<ClientConfig>; 2],
}

/// The server's certificate and key, as files.
struct Files {
    certificate: String,
    key: String,
}

impl TlsEnv for Files {
    fn read(&self, path: &Path) -> Result<Vec<u8>, String> {
        let text = if path == Path::new("key") {
            &self.key
        } else {
            &self.certificate
        };
        Ok(text.clone().into_bytes())
    }

    fn system_authorities(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        Ok(Vec::new())
    }

    fn clock(&self) -> Arc<dyn TimeProvider> {
        Arc::new(DefaultTimeProvider)
    }
}

static PARTS: LazyLock<Parts> = LazyLock::new(|| {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]);
    let made = made.expect("a certificate");
    let files = Files {
        certificate: made.cert.pem(),
        key: made.signing_key.serialize_pem(),
    };
    let tls = Tls {
        checks_known_urls: false,
        insecure: false,
        certificates: vec![CertificateFiles {
            certificate: "certificate".into(),
            key: "key".into(),
        }],
        ca_file: None,
        crl_file: None,
        watches_files: false,
        verify: false,
        map: false,
        timeout: Duration::from_secs(2),
        handshake_first: HandshakeFirst::Always,
        min_version: TlsVersion::V1_2,
        cipher_suites: Vec::new(),
        curves: Vec::new(),
        pinned_certs: None,
        connection_rate_limit: None,
    };
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).expect("a certificate");
    let client = |version| {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder
            .with_protocol_versions(&[version])
            .expect("a version");
        let mut config = builder
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        config.enable_secret_extraction = true;
        Arc::new(config)
    };
    Parts {
        listener_policy: Arc::new(ListenerPolicy {
            tls: Some(Arc::new(Acceptor::new(&tls, &files).expect("an acceptor"))),
            ..ListenerPolicy::default()
        }),
        clients: [client(&version::TLS12), client(&version::TLS13)],
    }
});

/// `None` if the handshake fails.
pub(crate) fn shake_hands(
    is_tls13: bool,
    damage: Option<&Damage>,
    pieces: &[Size],
) -> Option<Pair> {
    let config = Arc::clone(&PARTS.clients[usize::from(is_tls13)]);
    let name = "localhost".try_into().expect("a name");
    let mut client = ClientConnection::new(config, name).expect("a client");
    client.set_buffer_limit(None);
    let mut handshake = Handshake::new(Arc::clone(&PARTS.listener_policy));
    let mut said = 0;
    loop {
        let mut flight = sends(&mut client);
        if flight.is_empty() {
            // Both ends wait, because a length was changed.
            return None;
        }
        if let Some(damage) = damage
            && let Some(at) = usize::from(damage.at).checked_sub(said)
            && let Some(byte) = flight.get_mut(at)
        {
            *byte ^= damage.by;
        }
        said += flight.len();
        let mut answer = Vec::new();
        for piece in split(&mut flight, pieces) {
            handshake.handle_input(piece);
            while let Some(step) = handshake.advance(MonoTime::ZERO, &mut answer) {
                match step {
                    Step::Open(opened) => {
                        hears(&mut client, &answer)?;
                        let (stream, _) = opened.tls?;
                        return Some(Pair {
                            client,
                            stream: *stream,
                        });
                    }
                    Step::Reject(_) => return None,
                    Step::SendInfo(_) | Step::SetPeerAddress(_) | Step::TlsStarted => {}
                }
            }
        }
        hears(&mut client, &answer)?;
    }
}

/// The client's pending output.
fn sends(client: &mut ClientConnection) -> Vec<u8> {
    let mut sent = Vec::new();
    while client.wants_write() {
        client
            .write_tls(&mut sent)
            .expect("writing to memory works");
    }
    sent
}

/// The data that the client receives; `None` if it refuses something.
fn hears(client: &mut ClientConnection, mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut heard = Vec::new();
    while !bytes.is_empty() {
        client.read_tls(&mut bytes).expect("there is room");
        client.process_new_packets().ok()?;
        // This fails at the end of the available data.
        drop(client.reader().read_to_end(&mut heard));
    }
    Some(heard)
}

impl Pair {
    /// Encrypts `bytes` as the client.
    pub(crate) fn says(&mut self, bytes: &[u8]) -> Vec<u8> {
        let written = self.client.writer().write_all(bytes);
        written.expect("there is no limit");
        sends(&mut self.client)
    }

    /// Decrypts `bytes` as the client.
    pub(crate) fn hears(&mut self, bytes: &[u8]) -> Vec<u8> {
        hears(&mut self.client, bytes).expect("the server keeps to the rules")
    }
}

/// Splits bytes into a limited number of pieces.
pub(crate) fn split<'a>(
    bytes: &'a mut [u8],
    lengths: &'a [Size],
) -> impl Iterator<Item = &'a mut [u8]> {
    let least = 1 + bytes.len() / PIECES_MAX;
    let mut left = bytes;
    let mut lengths = lengths.iter().cycle();
    std::iter::from_fn(move || {
        let length = lengths.next().map_or(left.len(), |length| length.bytes());
        let length = length.max(least).min(left.len());
        let (piece, rest) = std::mem::take(&mut left).split_at_mut(length);
        left = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

const PIECES_MAX: usize = 2000;

/// The client's keys, for records of any type (RFC 8446 §5.2, RFC 5288 §3).
pub(crate) struct Sealer {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    seq: u64,
    is_tls13: bool,
    /// Whether the record contains eight bytes of the nonce.
    is_nonce_sent: bool,
}

impl Sealer {
    pub(crate) fn new(client: ClientConnection) -> Sealer {
        let is_tls13 = client.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        let secrets = client.dangerous_extract_secrets();
        let (seq, secrets) = secrets.expect("they were asked for").tx;
        let (algorithm, key, iv, is_gcm) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv, true),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv, true),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv, false)
            }
            _ => panic!("a cipher that nobody has offered"),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).expect("a key");
        Sealer {
            key: LessSafeKey::new(key),
            iv: iv.as_ref().try_into().expect("a nonce"),
            seq,
            is_tls13,
            is_nonce_sent: is_gcm && !is_tls13,
        }
    }

    /// Appends a record.
    pub(crate) fn seal(&mut self, kind: u8, plain: &[u8], padding: usize, into: &mut Vec<u8>) {
        let mut nonce = self.iv;
        for (byte, seq) in nonce[4..].iter_mut().zip(self.seq.to_be_bytes()) {
            *byte ^= seq;
        }
        let mut body = plain.to_vec();
        let shown = if self.is_tls13 {
            body.push(kind);
            body.resize(body.len() + padding, 0);
            DATA
        } else {
            kind
        };
        let explicit = if self.is_nonce_sent { &nonce[4..] } else { &[] };
        let len = |bytes: usize| u16::try_from(bytes).expect("short").to_be_bytes();
        let [high, low] = len(explicit.len() + body.len() + TAG_LEN);
        let header = [shown, 3, 3, high, low];
        let associated = if self.is_tls13 {
            header.to_vec()
        } else {
            [&self.seq.to_be_bytes()[..], &header[..3], &len(plain.len())].concat()
        };
        let unique = Nonce::assume_unique_for_key(nonce);
        let sealed = self
            .key
            .seal_in_place_separate_tag(unique, Aad::from(associated), &mut body);
        let tag = sealed.expect("a record can be sealed");
        for part in [&header[..], explicit, &body, tag.as_ref()] {
            into.extend_from_slice(part);
        }
        self.seq += 1;
    }
}

/// The visible type of all records of TLS 1.3.
const DATA: u8 = 23;
const TAG_LEN: usize = 16;
