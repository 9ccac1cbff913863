//! Tests that topics and properties round-trip, and that malformed packets are rejected. Each test
//! generates its cases from a fixed seed.

use super::delivery::{Delivery, Scratch};
use super::envelope::Envelope;
use super::packet::{self, Packet, Publish};
use super::properties::{self as kind, FORWARDED, Properties, Value, put_binary, put_varint};
use super::{MqttError, Reason, Version, topic};
use crate::protocol::headers;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use trunkline_base::subject::{Pattern, Subject, has_white_space};

/// Mostly characters that are special in a subject or after a slash.
const TOPIC: &str = "([/. *>$_trnvfd\x0b]|[/.*>a]|[^\0+#\t\r\n\x0c\x7f]){1,24}";
const TEXT: &str = "([a-z: \r\n]|[^\0]){0,12}";
const NAME: &str = "[a-z: \r\n]{0,4}|(Nmqtt|nmqtt|Nats)-(Pub|Retain|Stored|Expiry|Properties)";

fn subject_of(topic: &[u8]) -> Result<Vec<u8>, MqttError> {
    let mut subject = Vec::new();
    topic::to_subject(topic, &mut subject).map(|()| subject)
}

fn text(bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    put_binary(bytes, &mut field);
    field
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    let mut length = Vec::new();
    put_varint(bytes.len(), &mut length);
    [&length, bytes].concat()
}

fn property(kind: u8, value: Value<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    kind::put(kind, value, &mut bytes);
    bytes
}

/// Reads a whole packet. `None` for `CONNECT`.
fn read(bytes: &[u8], version: Version) -> Result<Option<Packet<'_>>, MqttError> {
    let head = packet::head(bytes)?.expect("the head is whole");
    let body = &bytes[head.body_offset..head.end];
    match head.first_byte {
        packet::CONNECT => packet::connect(body, packet::version(body)?).map(|_| None),
        first => packet::parse(first, body, version).map(Some),
    }
}

fn rejection(first: u8, body: &[u8], version: Version) -> Option<Reason> {
    let bytes = [&[first], &with_length(body)[..]].concat();
    read(&bytes, version).err().map(|fault| fault.0)
}

/// Generates forwarded properties, in any order.
fn forwarded() -> impl Strategy<Value = Vec<u8>> {
    let bytes = |kind| move |text: String| property(kind, Value::Bytes(text.as_bytes()));
    let single = (
        option::of((0..2u32).prop_map(|it| property(kind::PAYLOAD_FORMAT, Value::Number(it)))),
        option::of(TEXT.prop_map(bytes(kind::CONTENT_TYPE))),
        option::of(TOPIC.prop_map(bytes(kind::RESPONSE_TOPIC))),
        option::of(
            vec(any::<u8>(), 0..200)
                .prop_map(|it| property(kind::CORRELATION_DATA, Value::Bytes(&it))),
        ),
    );
    let pair = (NAME, TEXT).prop_map(|(name, value)| {
        let pair = Value::Pair(name.as_bytes(), value.as_bytes());
        property(kind::USER_PROPERTY, pair)
    });
    let all = (single, vec(pair, 0..5)).prop_map(|(single, mut all)| {
        all.extend(<[_; 4]>::from(single).into_iter().flatten());
        all
    });
    all.prop_shuffle().prop_map(|all| all.concat())
}

/// Generates packets that become invalid if bytes are removed or added: first byte, body and
/// version.
fn exact_packet() -> impl Strategy<Value = (u8, Vec<u8>, Version)> {
    (TOPIC, TEXT, forwarded(), 0..6).prop_map(|(topic, name, of_will, which)| {
        let topic = text(topic.as_bytes());
        let name = text(name.as_bytes());
        let id = &[0, 7][..];
        let expiry = with_length(&property(kind::SESSION_EXPIRY, Value::Number(9)));
        let login = name.repeat(2);
        let of_will = with_length(&of_will);
        let (first, parts, version): (u8, &[&[u8]], _) = match which {
            0 => (
                0x10,
                &[b"\0\x04MQTT\x04\xce\0\0", &name, &topic, &name, &login],
                Version::V311,
            ),
            1 => (
                0x10,
                &[
                    b"\0\x04MQTT\x05\x0e\0\0",
                    &expiry,
                    &name,
                    &of_will,
                    &topic,
                    &name,
                ],
                Version::V5,
            ),
            2 => (0x82, &[id, &topic, &[2]], Version::V311),
            3 => (0x82, &[id, &[0], &topic, &[0x2e]], Version::V5),
            4 => (0xa2, &[id, &[0], &topic], Version::V5),
            _ => (0x62, &[id], Version::V311),
        };
        (first, parts.concat(), version)
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1883),
        ..ProptestConfig::with_cases(500)
    })]

    #[test]
    fn a_topic_comes_back_from_its_subject(topic in TOPIC) {
        assert_comes_back(topic.as_bytes());
    }

    #[test]
    fn a_filter_matches_the_subjects_of_its_topics(
        filter in vec("[+#]|[$.a ]{0,2}", 1..4),
        topic in vec("[$.a *>]{0,2}", 1..4),
    ) {
        let text = filter.join("/");
        let name = topic.join("/");
        let is_filter = !text.is_empty() && !filter[..filter.len() - 1].contains(&"#".to_owned());
        let read = topic::to_filter(text.as_bytes());
        prop_assert_eq!(read.is_some(), is_filter);
        if let (Some(read), Ok(subject)) = (read, subject_of(name.as_bytes())) {
            let fixed = filter.strip_suffix(&["#".to_owned()]).unwrap_or(&filter);
            let fits = topic.len() == fixed.len() || topic.len() > fixed.len() && fixed != filter;
            let expected = fits
                && fixed.iter().zip(&topic).all(|(own, level)| own == "+" || own == level)
                && !(name.starts_with('$') && text.starts_with(['+', '#']));
            prop_assert!(Pattern::new(&read.pattern).is_some());
            prop_assert_eq!(topic::matches(&read.pattern, &subject), expected);
        }
    }

    #[test]
    fn properties_come_back_from_their_headers(
        sent in forwarded(),
        (qos, is_retained, expiry) in (0..3u8, any::<bool>(), option::of(any::<u32>())),
        (store_id, subject_hash, publisher_hash) in (1..3u64, any::<u32>(), any::<u64>()),
    ) {
        let envelope =
            Envelope { qos, is_retained, store_id, subject_hash, publisher_hash, expiry, properties: None };
        let mut block = Vec::new();
        let mut bytes = Vec::new();
        envelope.write(Properties::new(&sent, FORWARDED).unwrap(), &mut block);
        // No user property may end the block early or impersonate a server header.
        let end = block.windows(4).position(|it| it == b"\r\n\r\n");
        prop_assert_eq!(end, Some(block.len() - 4));
        let heard = Envelope::read(&block);
        prop_assert_eq!(Envelope { properties: None, ..heard }, envelope);

        let delivery = Delivery {
            subject: b"a.b",
            headers: &block,
            payload: b"hello",
            envelope: heard,
            qos,
            packet_id: u16::from(qos),
            is_retained,
            ..Delivery::default()
        };
        delivery.write(Version::V5, u32::MAX, &mut Scratch::default(), &mut bytes).unwrap();
        let expiry = expiry.map(|it| property(kind::MESSAGE_EXPIRY, Value::Number(it)));
        let all = [expiry.unwrap_or_default(), sent].concat();
        let expected = Publish {
            topic: b"a/b",
            qos,
            is_retained,
            id: u16::from(qos),
            properties: Properties::new(&all, FORWARDED.with(&[kind::MESSAGE_EXPIRY])).unwrap(),
            payload: b"hello",
        };
        prop_assert_eq!(read(&bytes, Version::V5), Ok(Some(Packet::Publish(expected))));
    }

    #[test]
    fn a_plain_user_property_is_a_header(name in "[a-z]{1,9}", value in "[a-z]{1,9}") {
        let pair = (name.as_bytes(), value.as_bytes());
        let mut block = Vec::new();
        let sent = property(kind::USER_PROPERTY, Value::Pair(pair.0, pair.1));
        Envelope::default().write(Properties::new(&sent, FORWARDED).unwrap(), &mut block);
        prop_assert!(headers::iter(&block).any(|header| header == pair));
    }

    #[test]
    fn a_packet_with_a_byte_more_or_less_is_rejected(
        (first, body, version) in exact_packet(),
        more: u8,
    ) {
        prop_assert_eq!(rejection(first, &body, version), None);
        for end in 0..body.len() {
            prop_assert!(rejection(first, &body[..end], version).is_some(), "cut at {}", end);
        }
        prop_assert!(rejection(first, &[&body[..], &[more]].concat(), version).is_some());
    }
}

fn assert_comes_back(topic: &[u8]) {
    let subject = subject_of(topic).unwrap();
    let mut back = Vec::new();
    let is_literal = Pattern::new(&subject).is_some_and(Pattern::is_literal);
    let is_sound = is_literal && Subject::new(&subject).is_some() && !has_white_space(&subject);
    assert!(is_sound, "{}", subject.escape_ascii());
    assert!(topic::to_topic(&subject, &mut back));
    assert_eq!(
        back.escape_ascii().to_string(),
        topic.escape_ascii().to_string()
    );
}

#[test]
fn every_short_topic_of_special_characters_comes_back() {
    let mut topics = vec![Vec::new()];
    for _ in 0..5 {
        let longer = |topic: &Vec<u8>| b"/. _*>a".map(|byte| [&topic[..], &[byte]].concat());
        topics = topics.iter().flat_map(longer).collect();
        topics.iter().for_each(|topic| assert_comes_back(topic));
    }
}

#[test]
fn what_is_no_topic_has_no_subject() {
    let deepest = "a/".repeat(127) + "a";
    let longest = "a".repeat(2048);
    for topic in [&deepest, &longest] {
        assert_comes_back(topic.as_bytes());
        assert!(subject_of(format!("{topic}/a").as_bytes()).is_err());
    }
    for topic in [
        &b""[..],
        b"a/+",
        b"#",
        b"a#",
        b"a\0",
        b"\xff",
        b"\xed\xa0\x80",
    ] {
        assert!(subject_of(topic).is_err(), "{}", topic.escape_ascii());
    }
}

#[test]
fn malformed_packets_are_rejected() {
    use Version::{V5, V311};
    let malformed = Reason::MALFORMED;
    let wrong = Reason::PROTOCOL_ERROR;
    let cases: [(&str, u8, &[u8], Version, Reason); 24] = [
        ("type 0", 0x00, b"", V5, malformed),
        ("a packet of a server", 0x20, b"\0\0", V311, malformed),
        ("QoS 3", 0x36, b"\0\x01a\0\x01", V311, malformed),
        ("flags of PUBREL", 0x60, b"\0\x01", V311, malformed),
        (
            "flags of SUBSCRIBE",
            0x80,
            b"\0\x01\0\x01a\0",
            V311,
            malformed,
        ),
        ("AUTH in 3.1.1", 0xf0, b"", V311, malformed),
        ("PINGREQ with a body", 0xc0, b"\0", V5, malformed),
        ("identifier 0", 0x32, b"\0\x01a\0\0", V311, wrong),
        ("no filter", 0x82, b"\0\x01", V311, wrong),
        ("empty filter", 0x82, b"\0\x01\0\0\0", V311, malformed),
        ("null in a filter", 0xa2, b"\0\x01\0\x01\0", V311, malformed),
        (
            "options in 3.1.1",
            0x82,
            b"\0\x01\0\x01a\x04",
            V311,
            malformed,
        ),
        (
            "retain handling 3",
            0x82,
            b"\0\x01\0\0\x01a\x30",
            V5,
            malformed,
        ),
        (
            "subscription id 0",
            0x82,
            b"\0\x01\x02\x0b\0\0\x01a\0",
            V5,
            wrong,
        ),
        (
            "unknown property",
            0x30,
            b"\0\x01a\x02\x7f\0",
            V5,
            malformed,
        ),
        (
            "a property twice",
            0x30,
            b"\0\x01a\x04\x01\0\x01\0",
            V5,
            wrong,
        ),
        ("foreign property", 0x30, b"\0\x01a\x02\x0b\x01", V5, wrong),
        ("payload format 2", 0x30, b"\0\x01a\x02\x01\x02", V5, wrong),
        (
            "wild response topic",
            0x30,
            b"\0\x01a\x04\x08\0\x01#",
            V5,
            wrong,
        ),
        (
            "five bytes of length",
            0x30,
            b"\0\x01a\x80\x80\x80\x80\0",
            V5,
            malformed,
        ),
        (
            "reserved flag",
            0x10,
            b"\0\x04MQTT\x04\x03\0\0\0\0",
            V311,
            malformed,
        ),
        (
            "QoS without a will",
            0x10,
            b"\0\x04MQTT\x04\x0a\0\0\0\0",
            V311,
            malformed,
        ),
        (
            "only a password",
            0x10,
            b"\0\x04MQTT\x04\x42\0\0\0\0\0\0",
            V311,
            malformed,
        ),
        (
            "another protocol",
            0x10,
            b"\0\x04AMQP\x04\x02\0\0\0\0",
            V311,
            malformed,
        ),
    ];
    for (name, first, body, version, reason) in cases {
        assert_eq!(rejection(first, body, version), Some(reason), "{name}");
    }
    assert_eq!(packet::head(b"\x30\xff\xff\xff"), Ok(None));
    assert!(packet::head(b"\x30\xff\xff\xff\xff").is_err());
}
