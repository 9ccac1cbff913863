//! MQTT: the parser reads what the crate `mqtt-protocol-core` reads, and that crate reads what the
//! server writes. Topics come back from their subjects. The session store takes any records.
//!
//! The first byte chooses the part and the version. For a packet, its first byte and its body
//! follow.
#![no_main]

#[path = "../mqtt_oracle.rs"]
mod oracle;
#[path = "../mqtt_keeper.rs"]
mod session_store;

use libfuzzer_sys::fuzz_target;
use oracle::{Fields, number};
use trunkline::protocol::mqtt::delivery::{Delivery, Scratch};
use trunkline::protocol::mqtt::envelope::Envelope;
use trunkline::protocol::mqtt::packet::{self, Packet, Publish};
use trunkline::protocol::mqtt::properties::{self as kind, FORWARDED, Properties};
use trunkline::protocol::mqtt::window::{PushOutcome, Window, WindowSettings};
use trunkline::protocol::mqtt::{MqttError, Version, topic};
use trunkline::subject::{Pattern, has_white_space};

/// The rules of the standard that the oracle does not check when it reads.
const STRICTER: [&str; 8] = [
    "packet identifier cannot be 0",
    "the reserved flag of CONNECT is set",
    "the flags of the will are invalid",
    "a topic filter is empty",
    "the response topic is empty, or has a wildcard",
    "a string is not UTF-8, or has a null character",
    "the client id is not UTF-8, or has a null character",
    "the options of a subscription are invalid",
];

fuzz_target!(|input: &[u8]| {
    match input {
        [0, first, body @ ..] => compare(*first, body, Version::V311),
        [1, first, body @ ..] => compare(*first, body, Version::V5),
        [2, bytes @ ..] => check_head(bytes),
        [3, bytes @ ..] => check_topic(bytes),
        [4, bytes @ ..] => session_store::read_records(bytes),
        [5, bytes @ ..] => session_store::follow(bytes),
        _ => {}
    }
});

fn check_head(bytes: &[u8]) {
    let whole = packet::head(bytes);
    if let Ok(Some(head)) = whole {
        assert_eq!(
            oracle::length(&bytes[1..]),
            Some(head.end - head.body_offset)
        );
    }
    for cut in 0..bytes.len().min(6) {
        let early = packet::head(&bytes[..cut]);
        assert!(early == whole || early == Ok(None) && cut < 5);
    }
}

fn check_topic(bytes: &[u8]) {
    let mut subject = Vec::new();
    let mut back = Vec::new();
    if topic::to_subject(bytes, &mut subject).is_ok() {
        assert!(Pattern::new(&subject).is_some_and(Pattern::is_literal));
        assert!(!has_white_space(&subject));
        assert!(topic::to_topic(&subject, &mut back));
        assert_eq!(back, bytes);
    }
    if let Some(filter) = topic::to_filter(bytes) {
        assert!(Pattern::new(&filter.pattern).is_some() && !has_white_space(&filter.pattern));
        assert!(!has_white_space(filter.group));
    }
    topic::to_topic(bytes, &mut back);
}

fn bytes_of(properties: Properties<'_>) -> Vec<u8> {
    properties.iter().flat_map(|one| one.2).copied().collect()
}

fn fields_of(it: &Publish<'_>) -> Fields {
    let flags = vec![it.qos, it.is_retained.into()];
    let topic = it.topic.to_vec();
    let payload = it.payload.to_vec();
    vec![
        topic,
        flags,
        number(it.id),
        bytes_of(it.properties),
        payload,
    ]
}

/// What our parser reads, in the form of [`oracle::read`].
fn read(first: u8, body: &[u8], version: Version) -> Result<Fields, MqttError> {
    if first == packet::CONNECT {
        let it = packet::connect(body, version)?;
        let mut fields = vec![
            vec![it.is_clean_start.into()],
            number(it.keep_alive),
            bytes_of(it.properties),
            it.client_id.into(),
            it.user.into(),
            it.password.into(),
        ];
        fields.extend(it.will.iter().flat_map(fields_of));
        return Ok(fields);
    }
    Ok(match packet::parse(first, body, version)? {
        Packet::Publish(it) => {
            deliver(&it, version);
            fields_of(&it)
        }
        Packet::Ack(_, id, reason) => vec![number(id), vec![reason.0]],
        Packet::Subscribe(id, properties, filters) => {
            let each = filters.map(|(filter, options)| [filter, &[options.0]].concat());
            let before = [number(id), bytes_of(properties)];
            before.into_iter().chain(each).collect()
        }
        Packet::Unsubscribe(id, filters) => {
            let each = filters.map(|(filter, _)| filter.to_vec());
            [number(id)].into_iter().chain(each).collect()
        }
        Packet::Ping => Vec::new(),
        Packet::Disconnect(reason, properties) | Packet::Auth(reason, properties) => {
            vec![vec![reason.0], bytes_of(properties)]
        }
    })
}

fn compare(first: u8, body: &[u8], version: Version) {
    let is_other = first == packet::CONNECT && packet::version(body) != Ok(version);
    if packet::head(&[first, 0]).is_err() || is_other {
        return;
    }
    match (
        read(first, body, version),
        oracle::read(first, body, version),
    ) {
        (Ok(own), Some(theirs)) => assert_eq!(own, theirs),
        (Ok(own), None) => assert!(is_laxer(first, body, version, &own), "{own:?} passes"),
        (Err(MqttError(_, why)), Some(theirs)) => {
            let is_known = STRICTER.contains(&why) || is_stricter(first, body, version, &theirs);
            assert!(is_known, "{why}: {theirs:?}");
        }
        (Err(_), None) => {}
    }
}

/// What our parser leaves to later checks, or allows on purpose.
fn is_laxer(first: u8, body: &[u8], version: Version, own: &Fields) -> bool {
    let is_no_text = |bytes: &Vec<u8>| std::str::from_utf8(bytes).is_err();
    // A length may have more bytes than it needs.
    let is_padded = body.windows(2).any(|it| it[0] >= 0x80 && it[1] == 0);
    let is_v5 = version == Version::V5;
    is_v5 && is_padded
        || match first >> 4 {
            // A bridge, a password without a user, or the topic of the will.
            1 => {
                body[6] >= 0x80 || is_v5 && body[7] >> 6 == 1 || own.get(6).is_some_and(is_no_text)
            }
            // The topic, or its alias.
            3 => is_no_text(&own[0]) || own[3].windows(3).any(|it| it == [kind::TOPIC_ALIAS, 0, 0]),
            // Any reason code passes.
            4..=7 => own[1] != [0],
            14 => own[0] != [0],
            8 | 10 => is_v5 && own.iter().any(|it| it.starts_with(b"$share/")),
            15 => is_v5,
            _ => false,
        }
}

/// What the oracle takes although no client may send it.
fn is_stricter(first: u8, body: &[u8], version: Version, theirs: &Fields) -> bool {
    match (first >> 4, version) {
        // No length of the properties, or the identifier of a subscription.
        (3, Version::V5) => {
            body.len() == 2 + theirs[0].len() + 2 * usize::from(theirs[1][0] > 0)
                || oracle::has_subscription_id(first, body)
        }
        // A reason code.
        (4..=7, Version::V311) => body.len() == 3,
        _ => false,
    }
}

/// The message goes through NATS headers to a subscriber, where the oracle reads it.
fn deliver(sent: &Publish<'_>, version: Version) {
    let mut subject = Vec::new();
    let mut headers = Vec::new();
    let mut bytes = Vec::new();
    if topic::to_subject(sent.topic, &mut subject).is_err() {
        return;
    }
    Envelope::default().write(sent.properties, &mut headers);
    let delivery = Delivery {
        subject: &subject,
        headers: &headers,
        payload: sent.payload,
        envelope: Envelope::read(&headers),
        qos: sent.qos,
        packet_id: sent.id,
        is_retained: sent.is_retained,
        ..Delivery::default()
    };
    let mut window = Window::new(WindowSettings {
        version,
        in_flight_max: 1,
        packet_bytes_max: u32::MAX,
        store_id: 0,
        publisher_hash: 0,
    });
    let taken = window.push_stored(delivery, false, &mut Scratch::default(), &mut bytes);
    assert_eq!(taken, PushOutcome::Accepted);
    let head = packet::head(&bytes).unwrap().unwrap();
    assert_eq!(head.end, bytes.len());
    let mut expected = fields_of(sent);
    let forwarded = sent
        .properties
        .iter()
        .filter(|one| FORWARDED.contains(one.0));
    expected[3] = forwarded.flat_map(|one| one.2).copied().collect();
    let heard = oracle::read(head.first_byte, &bytes[head.body_offset..], version);
    assert_eq!(heard, Some(expected));
}
