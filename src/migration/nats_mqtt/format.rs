//! The five streams in which nats-server stores an account's MQTT state.
//!
//! | stream | subject after `$MQTT.` | message |
//! |---|---|---|
//! | `$MQTT_sess` | `sess.[DOMAIN.]HASH` | a [`SessionRecord`] |
//! | `$MQTT_out` | `out.pubrel.HASH` | a `PUBREL` that awaits its `PUBCOMP` |
//! | `$MQTT_rmsgs` | `rmsgs.SUBJECT` | a retained message |
//! | `$MQTT_msgs` | `msgs.SUBJECT` | a QoS 1 or 2 message. Each such subscription has a consumer |
//! | `$MQTT_qos2in` | `qos2.in.CLIENT.ID` | a QoS 2 message that its publisher has yet to release |
//!
//! `HASH` is the hash of a client id.

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use trunkline_jetstream::backup::nats_files::meta;
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::portable::PortableStream;
use trunkline_log::NewMessage;
use trunkline_protocols::protocol::headers;

pub const RELEASE_HEADER: &str = "Nmqtt-PubRel";

/// The MQTT streams of nats-server, in the order in which an import needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MqttStream {
    Sessions,
    Releases,
    Retained,
    Queued,
    Unreleased,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionRecord {
    pub id: String,
    pub clean: bool,
    /// The QoS of each pattern.
    pub subs: BTreeMap<String, u8>,
    /// The configurations of the session's consumers, keyed by [`consumer_key`].
    pub cons: BTreeMap<String, Value>,
    /// The configuration of the consumer that delivers the session's `PUBREL`s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pubrel: Option<Value>,
}

impl MqttStream {
    pub const ALL: [MqttStream; 5] = [
        MqttStream::Sessions,
        MqttStream::Releases,
        MqttStream::Retained,
        MqttStream::Queued,
        MqttStream::Unreleased,
    ];

    pub fn from_name(stream: &str) -> Option<MqttStream> {
        MqttStream::ALL
            .into_iter()
            .find(|part| part.name() == stream)
    }

    pub fn name(self) -> &'static str {
        match self {
            MqttStream::Sessions => "$MQTT_sess",
            MqttStream::Releases => "$MQTT_out",
            MqttStream::Retained => "$MQTT_rmsgs",
            MqttStream::Queued => "$MQTT_msgs",
            MqttStream::Unreleased => "$MQTT_qos2in",
        }
    }

    /// The prefix of the stream's subjects.
    pub fn prefix(self) -> &'static str {
        match self {
            MqttStream::Sessions => "$MQTT.sess.",
            MqttStream::Releases => "$MQTT.out.",
            MqttStream::Retained => "$MQTT.rmsgs.",
            MqttStream::Queued => "$MQTT.msgs.",
            MqttStream::Unreleased => "$MQTT.qos2.in.",
        }
    }

    /// Returns the metadata of this stream, with no messages or consumers.
    pub fn stream(self, created: Time) -> PortableStream {
        let has_consumers = matches!(self, MqttStream::Releases | MqttStream::Queued);
        let config = json!({
            "Created": created,
            "name": self.name(),
            "subjects": [format!("{}>", self.prefix())],
            "storage": "file",
            "retention": if has_consumers { "interest" } else { "limits" },
            "max_msgs_per_subject": if has_consumers { -1 } else { 1 },
            "discard": if self == MqttStream::Unreleased { "new" } else { "old" },
            "discard_new_per_subject": self == MqttStream::Unreleased,
        });
        let stream = meta::read_stream(self.name(), &json::write(&config), &mut Vec::new());
        stream.expect("the configuration is valid")
    }
}

/// Returns the key in `SessionRecord::cons` of the consumer that filters on `part`. A subscription
/// to `a.>` has two consumers, for `a.>` and for `a`, because the MQTT filter `a/#` also matches
/// `a`.
pub fn consumer_key(pattern: &str, part: &[u8]) -> String {
    match pattern.strip_suffix(".>") {
        Some(parent) if parent.as_bytes() == part => format!("{parent} fwc"),
        _ => pattern.to_owned(),
    }
}

pub fn header<'a>(message: &NewMessage<'a>, name: &str) -> Option<&'a [u8]> {
    let mut headers_iter = headers::iter(message.headers);
    headers_iter.find_map(|(key, value)| (key == name.as_bytes()).then_some(value))
}

/// Parses the QoS and payload of a retained message. An empty payload marks a deletion.
pub fn read_retained<'a>(message: &NewMessage<'a>) -> Option<(u8, Cow<'a, [u8]>)> {
    /// The encoding of early 2.10 versions, which use no headers.
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct LegacyRetained {
        flags: u8,
        msg: String,
    }

    let (flags, payload) = match header(message, "Nmqtt-RFlags") {
        Some(flags) => {
            let digits = std::str::from_utf8(flags).ok()?.trim_start_matches('-');
            (u8::from_str_radix(digits, 16).ok()?, message.payload.into())
        }
        None => {
            let legacy: LegacyRetained = serde_json::from_slice(message.payload).ok()?;
            let payload = BASE64.decode(legacy.msg.as_bytes()).ok()?;
            (legacy.flags, payload.into())
        }
    };
    // The flags are those of a `PUBLISH` packet: bit 0 is the retain flag, and bits 1 and 2 are the
    // QoS.
    let qos = flags >> 1 & 3;
    (qos <= 2).then_some((qos, payload))
}

pub fn retained_headers(topic: &[u8], qos: u8) -> Vec<u8> {
    let flags = format!("\r\nNmqtt-RFlags:{:x}\r\n\r\n", qos << 1 | 1);
    [b"NATS/1.0\r\nNmqtt-RTopic:", topic, flags.as_bytes()].concat()
}

/// Returns the subject and the retain flag of an unreleased QoS 2 message.
pub fn read_unreleased<'a>(message: &NewMessage<'a>) -> Option<(&'a [u8], bool)> {
    // The second character of this header holds the flags, as a hex digit.
    let flags = header(message, "Nmqtt-Pub")?.get(1);
    let flags = flags.and_then(|digit| char::from(*digit).to_digit(16));
    let is_retained = flags.is_some_and(|flags| flags & 1 == 1);
    Some((header(message, "Nmqtt-Subject")?, is_retained))
}
