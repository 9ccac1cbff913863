//! The bytes that the NATS driver writes and reads.

use super::super::Signer;
use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

fn nats() -> Nats {
    Nats::new(&Credentials::default(), "test")
}

#[test]
fn shakes_hands_in_chunks_of_any_length() {
    let said = b"INFO {\"version\":\"2.15.1\",\"max_payload\":100}\r\n+OK\r\nPONG\r\n";
    for chunk in 1..said.len() {
        let mut driver = nats();
        let mut out = Vec::new();
        let mut held = Vec::new();
        let mut state = Handshake::Incomplete;
        for bytes in said.chunks(chunk) {
            held.extend_from_slice(bytes);
            let (consumed, now) = driver.handshake(&held, &mut out);
            held.drain(..consumed);
            state = now;
        }
        let greeting = Greeting {
            version: "nats-server 2.15.1".to_owned(),
            payload_bytes_max: Some(100),
            name: String::new(),
            connect_urls: Vec::new(),
        };
        assert_eq!(state, Handshake::Ready(greeting), "pieces of {chunk}");
        assert!(out.starts_with(b"CONNECT {") && out.ends_with(b"}\r\nPING\r\n"));
    }
}

#[test]
fn distinguishes_another_kind_of_server_from_its_first_bytes() {
    for said in [
        &b"HTTP/1.1 400 Bad Request\r\n"[..],
        b"-DENIED",
        b"\x20\x02\0\0",
        b"INFO me\r\n",
    ] {
        let (_, state) = nats().handshake(said, &mut Vec::new());
        assert_eq!(state, Handshake::WrongProtocol, "{said:?}");
    }
}

#[test]
fn a_rejection_has_the_text_of_the_server() {
    let said = b"INFO {}\r\n-ERR 'Authorization Violation'\r\n";
    let (_, state) = nats().handshake(said, &mut Vec::new());
    assert_eq!(
        state,
        Handshake::Rejected("Authorization Violation".to_owned())
    );
}

#[test]
fn sends_the_credentials_it_was_given_and_no_others() {
    let credentials = Credentials {
        token: Some("a\"b".to_owned()),
        ..Credentials::default()
    };
    let mut out = Vec::new();
    Nats::new(&credentials, "n").handshake(b"INFO {}\r\n", &mut out);
    let text = String::from_utf8(out).unwrap();
    assert!(text.contains(r#""auth_token":"a\"b""#), "{text}");
    assert!(!text.contains("user"), "{text}");
}

#[test]
fn connect_has_the_signature_of_the_nonce() {
    let key = nkeys::KeyPair::new_user();
    let signer = Signer::from_nkey(&key.seed().unwrap()).unwrap();
    let credentials = Credentials {
        signer: Some(signer),
        ..Credentials::default()
    };
    let mut out = Vec::new();
    Nats::new(&credentials, "n").handshake(b"INFO {\"nonce\":\"abc\"}\r\n", &mut out);
    let said = String::from_utf8(out).unwrap();
    let json = said.strip_prefix("CONNECT ").unwrap().lines().next();
    let options: Value = serde_json::from_str(json.unwrap()).unwrap();
    assert_eq!(options["nkey"], key.public_key());
    let signature = URL_SAFE_NO_PAD.decode(options["sig"].as_str().unwrap());
    key.verify(b"abc", &signature.unwrap()).unwrap();
    assert_eq!(options.get("jwt"), None);

    let (_, state) = Nats::new(&credentials, "n").handshake(b"INFO {}\r\n", &mut Vec::new());
    assert!(matches!(state, Handshake::Unsupported(_)), "{state:?}");
}

#[test]
fn parses_each_kind_of_frame() {
    let frames: [(&[u8], Event<'_>); 7] = [
        (
            b"MSG a.b 7 3\r\nxyz\r\n",
            delivery(7, b"a.b", None, b"xyz", b""),
        ),
        (b"MSG a.b 7 0\r\n\r\n", delivery(7, b"a.b", None, b"", b"")),
        (
            b"MSG a 1 re.ply 1\r\nx\r\n",
            delivery(1, b"a", Some(b"re.ply"), b"x", b""),
        ),
        (
            b"HMSG a 1 12 13\r\nNATS/1.0\r\n\r\nx\r\n",
            delivery(1, b"a", None, b"x", b"NATS/1.0\r\n\r\n"),
        ),
        (
            b"HMSG a 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n",
            delivery(1, b"a", None, b"", b"NATS/1.0 503\r\n\r\n"),
        ),
        (b"PING\r\n", Event::Respond(b"PONG\r\n")),
        (
            b"-ERR 'Slow Consumer'\r\n",
            Event::Error(b"'Slow Consumer'"),
        ),
    ];
    let mut driver = nats();
    for (frame, event) in frames {
        // Parse twice: the second time, the line is cached.
        for _ in 0..2 {
            for length in 0..frame.len() {
                assert_eq!(
                    driver.parse(&frame[..length]),
                    Parsed::Incomplete,
                    "{length} of {frame:?}"
                );
            }
            assert_eq!(driver.parse(frame), Parsed::Event(frame.len(), event));
        }
    }
}

#[test]
fn invalid_frames_are_rejected() {
    let broken: [&[u8]; 9] = [
        b"MSG a 1 3\r\nxyzXX",
        b"MSG a 1 3\nxyz\r\n",
        b"MSG a 1\r\n",
        b"MSG a x 1\r\nx\r\n",
        b"MSG a 1 b c 1\r\nx\r\n",
        b"HMSG a 1 9 3\r\nxyz\r\n",
        b"MSG a 1 99999999999999999999\r\n",
        b"WHAT\r\n",
        b"\0",
    ];
    for bytes in broken {
        assert_eq!(nats().parse(bytes), Parsed::Invalid, "{bytes:?}");
    }
}

#[test]
fn says_where_a_payload_stands() {
    let mut out = b"before".to_vec();
    let place = nats().publish(&mut out, b"a.b", Some(b"r"), b"payload");
    assert_eq!(out, b"beforePUB a.b r 7\r\npayload\r\n");
    assert_eq!(&out[place..place + 7], b"payload");
}

#[test]
fn an_id_is_in_the_header() {
    let mut out = Vec::new();
    Nats::publish_with_id(&mut out, b"a.b", b"r", "7", b"payload");
    let expected = b"HPUB a.b r 28 35\r\nNATS/1.0\r\nNats-Msg-Id: 7\r\n\r\npayload\r\n";
    assert_eq!(out, expected);
}

fn delivery<'a>(
    subscription: u64,
    subject: &'a [u8],
    reply: Option<&'a [u8]>,
    payload: &'a [u8],
    header: &'a [u8],
) -> Event<'a> {
    Event::Message(Message {
        subscription: Some(subscription),
        subject,
        reply,
        header,
        payload,
        is_no_responders: header.starts_with(b"NATS/1.0 503"),
    })
}

fn leaf_node() -> Nats {
    let credentials = Credentials {
        is_leaf: true,
        ..Credentials::default()
    };
    Nats::new(&credentials, "test")
}

#[test]
fn a_leaf_node_is_let_in_by_the_second_info() {
    let mut driver = leaf_node();
    let mut out = Vec::new();
    let info = b"INFO {}\r\n";
    assert_eq!(driver.handshake(info, &mut out).1, Handshake::Incomplete);
    assert!(out.starts_with(b"CONNECT {") && out.ends_with(b"}\r\n"));
    out.clear();
    assert!(matches!(
        driver.handshake(info, &mut out).1,
        Handshake::Ready(_)
    ));
    driver.subscribe(&mut out, 1, "a.*", None);
    driver.publish(&mut out, b"a.b", None, b"hi");
    assert_eq!(out, b"LS+ a.*\r\nLMSG a.b 2\r\nhi\r\n");
}

#[test]
fn only_a_leaf_node_reads_the_lines_of_a_hub() {
    let interest = b"LS+ a\r\n";
    let frame = b"LMSG a.b 2\r\nhi\r\n";
    assert_eq!(nats().parse(interest), Parsed::Invalid);
    assert_eq!(nats().parse(frame), Parsed::Invalid);
    let mut driver = leaf_node();
    assert_eq!(driver.parse(interest), Parsed::Event(7, Event::Other));
    for end in 1..frame.len() {
        assert_eq!(driver.parse(&frame[..end]), Parsed::Incomplete);
    }
    let Parsed::Event(16, Event::Message(message)) = driver.parse(frame) else {
        panic!("the frame is a message");
    };
    assert_eq!(
        (message.subject, message.payload),
        (&b"a.b"[..], &b"hi"[..])
    );
    assert_eq!(message.subscription, None);
}
