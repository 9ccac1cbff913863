//! The bytes that the MQTT driver writes and reads.

use super::*;

fn mqtt() -> Mqtt {
    Mqtt::new(&Credentials::default(), "test")
}

const ACCEPTED: &[u8] = b"\x20\x02\0\0";

#[test]
fn shakes_hands_in_chunks_of_any_length() {
    let said = [
        ACCEPTED,
        b"\x31\x2d\0\x13$SYS/broker/versionmosquitto version 2.0.11",
        b"\x90\x03\0\x01\0\xb0\x02\0\x02\xd0\0\xd0",
    ]
    .concat();
    for chunk in 1..said.len() {
        let mut driver = mqtt();
        let mut out = Vec::new();
        let mut held = Vec::new();
        let mut state = Handshake::Incomplete;
        for bytes in said.chunks(chunk) {
            held.extend_from_slice(bytes);
            if state == Handshake::Incomplete {
                let consumed;
                (consumed, state) = driver.handshake(&held, &mut out);
                held.drain(..consumed);
            }
        }
        let Handshake::Ready(greeting) = state else {
            panic!("{state:?} after pieces of {chunk}");
        };
        assert_eq!(greeting.version, "mosquitto 2.0.11");
        assert_eq!(held, b"\xd0", "what comes later is not taken");
        let asked = b"\x82\x18\0\x01\0\x13$SYS/broker/version\0\xa2\x17\0\x02\0\x13$SYS/broker/version\xc0\0";
        assert_eq!(out, asked);
    }
}

#[test]
fn a_server_without_a_version_is_accepted() {
    let said = [ACCEPTED, b"\x90\x03\0\x01\x80\xb0\x02\0\x02\xd0\0"].concat();
    let (consumed, state) = mqtt().handshake(&said, &mut Vec::new());
    assert_eq!(consumed, said.len());
    assert!(
        format!("{state:?}").contains("MQTT server of unknown version"),
        "{state:?}"
    );
}

#[test]
fn connect_has_the_credentials() {
    let connect = |user: Option<&str>, password: Option<&str>, token: Option<&str>| {
        let credentials = Credentials {
            user: user.map(ToOwned::to_owned),
            password: password.map(ToOwned::to_owned),
            token: token.map(ToOwned::to_owned),
            signer: None,
            is_leaf: false,
            no_echo: false,
        };
        let mut out = Vec::new();
        Mqtt::new(&credentials, "test").open(&mut out);
        out
    };
    assert_eq!(
        connect(None, None, None),
        b"\x10\x0c\0\x04MQTT\x04\x02\xff\xff\0\0"
    );
    assert_eq!(
        connect(Some("u"), Some("word"), None),
        b"\x10\x15\0\x04MQTT\x04\xc2\xff\xff\0\0\0\x01u\0\x04word"
    );
    assert_eq!(
        connect(Some("u"), None, None),
        b"\x10\x0f\0\x04MQTT\x04\x82\xff\xff\0\0\0\x01u"
    );
    assert_eq!(
        connect(None, None, Some("t")),
        b"\x10\x11\0\x04MQTT\x04\xc2\xff\xff\0\0\0\0\0\x01t"
    );
    let long = "u".repeat(70_000);
    assert!(
        connect(Some(&long), None, None)
            .ends_with(&[b"\xff\xff", &long.as_bytes()[..65_535]].concat())
    );
}

#[test]
fn says_in_words_why_a_server_rejects() {
    for (code, words) in [
        (1, "MQTT 3.1.1"),
        (2, "without a client identifier"),
        (3, "unavailable"),
        (4, "bad user name or password"),
        (5, "not authorized"),
        (77, "code 77"),
    ] {
        let (_, state) = mqtt().handshake(&[0x20, 2, 0, code], &mut Vec::new());
        let (Handshake::Rejected(text) | Handshake::Unsupported(text)) = state else {
            panic!("{state:?}");
        };
        assert!(text.contains(words), "{text}");
    }
}

#[test]
fn distinguishes_another_kind_of_server_from_its_first_bytes() {
    for said in [
        &b"HTTP/1.1 400 Bad Request\r\n"[..],
        b"INFO {\"server_id\":",
        b"-ERR unknown command\r\n",
        b"H",
        b"\x20\x03",
        b"\xd0\0",
    ] {
        let (_, state) = mqtt().handshake(said, &mut Vec::new());
        assert_eq!(state, Handshake::WrongProtocol, "{said:?}");
    }
}

#[test]
fn parses_each_kind_of_packet() {
    let long = [b"\x30\x84\x01\0\x01a".as_slice(), &[b'x'; 129]].concat();
    let packets: [(&[u8], Event<'_>); 8] = [
        (b"\x30\x08\0\x03a/bxyz", delivery(b"a/b", b"xyz")),
        (b"\x31\x03\0\x01a", delivery(b"a", b"")),
        (&long, delivery(b"a", &[b'x'; 129])),
        (b"\x31\x06\0\x02$Sxx", Event::Other),
        (b"\x90\x03\0\x01\0", Event::Other),
        (
            b"\x90\x03\0\x01\x80",
            Event::Error(b"it rejected a subscription (SUBACK 0x80)"),
        ),
        (b"\xb0\x02\0\x01", Event::Other),
        (b"\xd0\0", Event::Flushed),
    ];
    let mut driver = mqtt();
    for (packet, event) in packets {
        for length in 0..packet.len() {
            let part = driver.parse(&packet[..length]);
            assert_eq!(part, Parsed::Incomplete, "{length} of {packet:?}");
        }
        assert_eq!(driver.parse(packet), Parsed::Event(packet.len(), event));
    }
}

#[test]
fn invalid_packets_are_rejected() {
    let broken: [&[u8]; 9] = [
        b"\x30\x02\0\x01",
        b"\x30\x01\0",
        b"\x30\xff\xff\xff\xff\x01",
        b"\x32\x05\0\x01a\0\x01",
        b"\xd0\x01",
        b"\xb0\x03",
        b"\x90\x01",
        b"INFO {}\r\n",
        b"\0\0",
    ];
    for bytes in broken {
        assert_eq!(mqtt().parse(bytes), Parsed::Invalid, "{bytes:?}");
    }
}

#[test]
fn says_where_a_payload_stands() {
    let mut out = b"before".to_vec();
    let place = mqtt().publish(&mut out, b"a.b", None, b"1.2");
    assert_eq!(out, b"before\x30\x08\0\x03a/b1.2");
    assert_eq!(&out[place..], b"1.2");
    assert_eq!(Mqtt::native_subject(b"a.b.c".to_vec()), b"a/b/c");
}

#[test]
fn lengths_take_as_many_bytes_as_they_need() {
    for (length, bytes) in [
        (0, &[0][..]),
        (127, &[127]),
        (128, &[0x80, 1]),
        (16_383, &[0xff, 0x7f]),
        (16_384, &[0x80, 0x80, 1]),
        (LENGTH_MAX, &[0xff, 0xff, 0xff, 0x7f]),
    ] {
        let mut out = Vec::new();
        write_length(&mut out, length);
        assert_eq!(out, bytes);
        assert_eq!(decode_varint(&out), Ok((length, bytes.len())));
    }
}

#[test]
fn patterns_become_filters_and_packet_ids_are_never_zero() {
    let mut driver = mqtt();
    driver.packet_id = u16::MAX - 1;
    let mut out = Vec::new();
    driver.subscribe(&mut out, 1, "a.*.c.>", None);
    driver.unsubscribe(&mut out, 1, "a.b");
    assert_eq!(
        out,
        b"\x82\x0c\xff\xff\0\x07a/+/c/#\0\xa2\x07\0\x01\0\x03a/b"
    );
}

fn configured(qos: u8, is_version_5: bool) -> Mqtt {
    let mut driver = mqtt();
    driver.configure(&Options {
        client_id: "c".to_owned(),
        is_version_5,
        qos,
        is_persistent: true,
        ..Options::default()
    });
    driver
}

fn event_of<'a>(driver: &mut Mqtt, packet: &'a [u8]) -> Event<'a> {
    match driver.parse(packet) {
        Parsed::Event(length, event) if length == packet.len() => event,
        other => panic!("{other:?} from {packet:?}"),
    }
}

#[test]
fn a_persistent_session_of_version_5_has_an_expiry() {
    let mut driver = configured(1, true);
    let mut out = Vec::new();
    driver.open(&mut out);
    let state = driver.handshake(b"\x20\x06\0\0\x03\x21\x04\0", &mut out);
    assert_eq!(state, (8, Handshake::Ready(Greeting::default())));
    assert_eq!(
        out,
        b"\x10\x13\0\x04MQTT\x05\0\xff\xff\x05\x11\0\0\x0e\x10\0\x01c"
    );
}

#[test]
fn publishes_get_packet_ids_that_are_never_zero() {
    for (qos, is_version_5, count, expected) in [
        (1, false, 65_534, &b"\x32\x06\0\x01a\xff\xffx"[..]),
        (2, true, 65_535, b"\x34\x07\0\x01a\0\x01\0x"),
        (0, true, 7, b"\x30\x05\0\x01a\0x"),
    ] {
        let driver = configured(qos, is_version_5);
        let mut out = Vec::new();
        let place = driver.publish(&mut out, b"a", None, b"x");
        driver.set_packet_id(&mut out[..place], count);
        assert_eq!(out, expected);
    }
}

#[test]
fn each_step_of_qos_1_and_2_is_answered_or_counted() {
    let steps: [(&[u8], Event<'_>, &[u8], u64); 6] = [
        (
            b"\x32\x07\0\x01a\0\x07\0x",
            delivery(b"a", b"x"),
            b"\x40\x02\0\x07",
            0,
        ),
        (
            b"\x3c\x09\0\x01a\0\x08\x02\x01\x01x",
            delivery(b"a", b"x"),
            b"\x50\x02\0\x08",
            0,
        ),
        (b"\x62\x02\0\x08", Event::Other, b"\x70\x02\0\x08", 0),
        (b"\x40\x03\0\x01\x10", Event::Other, b"", 1),
        (b"\x50\x02\0\x02", Event::Other, b"\x62\x02\0\x02", 0),
        (b"\x70\x02\0\x02", Event::Other, b"", 1),
    ];
    let mut driver = configured(2, true);
    for (packet, event, answer, acknowledged) in steps {
        let mut out = Vec::new();
        assert_eq!(event_of(&mut driver, packet), event);
        assert_eq!(driver.flush_acks(&mut out), acknowledged, "{packet:?}");
        assert_eq!(out, answer);
    }
}

#[test]
fn a_rejection_or_a_lower_qos_is_an_error() {
    for packet in [
        &b"\x50\x03\0\x01\x97"[..],
        b"\x90\x04\0\x01\0\x01",
        b"\xe0\x01\x8e",
    ] {
        let event = event_of(&mut configured(2, true), packet);
        assert!(matches!(event, Event::Error(_)), "{packet:?}");
    }
}

#[test]
fn a_flush_waits_for_the_last_suback() {
    let mut driver = mqtt();
    driver.subscribe(&mut Vec::new(), 1, "a", None);
    driver.subscribe(&mut Vec::new(), 2, "b", None);
    assert_eq!(event_of(&mut driver, b"\xd0\0"), Event::Other);
    assert_eq!(event_of(&mut driver, b"\x90\x03\0\x01\0"), Event::Other);
    assert_eq!(event_of(&mut driver, b"\x90\x03\0\x02\0"), Event::Flushed);
}

fn delivery<'a>(subject: &'a [u8], payload: &'a [u8]) -> Event<'a> {
    Event::Message(Message {
        subscription: None,
        subject,
        reply: None,
        header: &[],
        payload,
        is_no_responders: false,
    })
}

fn version_5() -> Mqtt {
    let mut driver = mqtt();
    driver.configure(&Options {
        client_id: "device".to_owned(),
        is_version_5: true,
        ..Options::default()
    });
    driver
}

#[test]
fn the_servers_keep_alive_is_found_behind_other_properties() {
    let connack =
        b"\x20\x19\0\0\x16\x22\0\x13\x26\0\x01a\0\x01b\x12\0\x02id\x24\x01\x29\x01\x13\0\x3c";
    let mut driver = version_5();
    driver.handshake(connack, &mut Vec::new());
    assert_eq!(driver.keep_alive(), Some(Duration::from_secs(60)));

    driver.ping(&mut Vec::new());
    driver.flush(&mut Vec::new());
    assert_eq!(driver.parse(b"\xd0\0"), Parsed::Event(2, Event::Other));
    assert_eq!(driver.parse(b"\xd0\0"), Parsed::Event(2, Event::Flushed));
}

#[test]
fn a_reason_code_names_its_cause() {
    let (_, state) = version_5().handshake(b"\x20\x03\0\x97\0", &mut Vec::new());
    assert_eq!(state, Handshake::Rejected("a quota is exceeded".to_owned()));

    let timed_out = Event::Error(b"the keep-alive has timed out");
    assert_eq!(
        version_5().parse(b"\xe0\x01\x8d"),
        Parsed::Event(3, timed_out)
    );
}
