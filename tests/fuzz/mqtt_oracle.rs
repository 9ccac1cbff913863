//! Reads the packets of MQTT clients with the crate `mqtt-protocol-core`.

use mqtt_protocol_core::mqtt::packet::{
    DecodeResult, Property, SubEntry, VariableByteInteger, v3_1_1, v5_0,
};
use trunkline::protocol::mqtt::Version;

/// What a packet says, in a form that two parsers can share.
pub type Fields = Vec<Vec<u8>>;

pub fn number(number: u16) -> Vec<u8> {
    number.to_be_bytes().into()
}

/// The length that these bytes begin with.
pub fn length(bytes: &[u8]) -> Option<usize> {
    match VariableByteInteger::decode_stream(bytes) {
        DecodeResult::Ok(length, _) => Some(length.to_u32() as usize),
        _ => None,
    }
}

pub fn has_subscription_id(first: u8, body: &[u8]) -> bool {
    let is_id = |it: &Property| matches!(it, Property::SubscriptionIdentifier(_));
    v5_0::Publish::parse(first & 15, body.into()).is_ok_and(|it| it.0.props().iter().any(is_id))
}

fn bytes_of<'a>(properties: impl IntoIterator<Item = &'a Property>) -> Vec<u8> {
    let all = properties.into_iter();
    all.flat_map(Property::to_continuous_buffer).collect()
}

fn entry(it: &SubEntry) -> Vec<u8> {
    [it.topic_filter().as_bytes(), it.sub_opts().to_buffer()].concat()
}

/// `None` if the crate refuses the body, or leaves a part of it.
pub fn read(first: u8, body: &[u8], version: Version) -> Option<Fields> {
    // The types of the two versions have the same methods, but no trait for them.
    macro_rules! parse {
        ($type:ty) => {
            <$type>::parse(body).ok().filter(|it| it.1 == body.len())?.0
        };
    }
    macro_rules! connect {
        ($it:ident, $properties:expr, $of_will:expr) => {{
            let mut fields = vec![
                vec![$it.clean_start().into()],
                number($it.keep_alive()),
                $properties,
                $it.client_id().into(),
                $it.user_name().unwrap_or_default().into(),
                $it.password().unwrap_or_default().into(),
            ];
            if let (Some(topic), Some(payload)) = ($it.will_topic(), $it.will_payload()) {
                let flags = vec![$it.will_qos() as u8, $it.will_retain().into()];
                fields.extend([topic.into(), flags, number(0), $of_will, payload.into()]);
            }
            fields
        }};
    }
    macro_rules! publish {
        ($it:ident, $properties:expr) => {
            vec![
                $it.topic_name().into(),
                vec![$it.qos() as u8, $it.retain().into()],
                number($it.packet_id().unwrap_or(0)),
                $properties,
                $it.payload().as_slice().into(),
            ]
        };
    }
    macro_rules! ack {
        ($type:ty) => {{
            let it = parse!($type);
            let code = it.reason_code().map_or(0, |code| code as u8);
            vec![number(it.packet_id()), vec![code]]
        }};
    }
    macro_rules! unsubscribe {
        ($type:ty) => {{
            let it = parse!($type);
            let each = it.entries().iter().map(|filter| filter.as_str().into());
            [number(it.packet_id())].into_iter().chain(each).collect()
        }};
    }
    macro_rules! with_reason {
        ($type:ty) => {{
            let it = parse!($type);
            let code = it.reason_code().map_or(0, |code| code as u8);
            vec![vec![code], bytes_of(it.props().iter().flatten())]
        }};
    }
    let subscribe = |id, properties, entries: &[SubEntry]| {
        let each = entries.iter().map(entry);
        [number(id), properties].into_iter().chain(each).collect()
    };
    Some(match (first >> 4, version) {
        (1, Version::V311) => {
            let it = parse!(v3_1_1::Connect);
            connect!(it, Vec::new(), Vec::new())
        }
        (1, Version::V5) => {
            let it = parse!(v5_0::Connect);
            connect!(it, bytes_of(it.props()), bytes_of(it.will_props()))
        }
        (3, Version::V311) => {
            let it = v3_1_1::Publish::parse(first & 15, body.into()).ok()?.0;
            publish!(it, Vec::new())
        }
        (3, Version::V5) => {
            let it = v5_0::Publish::parse(first & 15, body.into()).ok()?.0;
            publish!(it, bytes_of(it.props()))
        }
        (4, Version::V311) => ack!(v3_1_1::Puback),
        (5, Version::V311) => ack!(v3_1_1::Pubrec),
        (6, Version::V311) => ack!(v3_1_1::Pubrel),
        (7, Version::V311) => ack!(v3_1_1::Pubcomp),
        (4, Version::V5) => ack!(v5_0::Puback),
        (5, Version::V5) => ack!(v5_0::Pubrec),
        (6, Version::V5) => ack!(v5_0::Pubrel),
        (7, Version::V5) => ack!(v5_0::Pubcomp),
        (8, Version::V311) => {
            let it = parse!(v3_1_1::Subscribe);
            subscribe(it.packet_id(), Vec::new(), it.entries())
        }
        (8, Version::V5) => {
            let it = parse!(v5_0::Subscribe);
            subscribe(it.packet_id(), bytes_of(it.props()), it.entries())
        }
        (10, Version::V311) => unsubscribe!(v3_1_1::Unsubscribe),
        (10, Version::V5) => unsubscribe!(v5_0::Unsubscribe),
        (12, _) if body.is_empty() => Vec::new(),
        (14, Version::V311) if body.is_empty() => vec![vec![0], Vec::new()],
        (14, Version::V5) => with_reason!(v5_0::Disconnect),
        (15, Version::V5) => with_reason!(v5_0::Auth),
        _ => return None,
    })
}
