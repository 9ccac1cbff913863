//! Packets of MQTT, written and read without the server's code.

pub(super) const PUBACK: u8 = 0x40;
pub(super) const PUBREC: u8 = 0x50;
pub(super) const PUBREL: u8 = 0x62;
pub(super) const PUBCOMP: u8 = 0x70;

#[derive(Clone, Debug)]
pub(super) enum Packet {
    Connect(Connect),
    /// Whether the session was there, and the code.
    Connack(bool, u8),
    Publish(Publish),
    /// First byte, identifier and code.
    Ack(u8, u16, u8),
    /// Identifier, filters and their options.
    Subscribe(u16, Vec<String>, u8),
    Unsubscribe(u16, String),
    /// `SUBACK` or `UNSUBACK`, with the first code.
    Changed(u16, u8),
    Disconnect,
}

#[derive(Clone, Debug)]
pub(super) struct Connect {
    pub(super) id: String,
    pub(super) user: &'static str,
    pub(super) is_clean_start: bool,
    pub(super) expiry_seconds: u32,
    pub(super) window: u16,
    /// With its delay in seconds.
    pub(super) will: Option<(Publish, u32)>,
}

#[derive(Clone, Debug)]
pub(super) struct Publish {
    pub(super) topic: String,
    pub(super) qos: u8,
    pub(super) id: u16,
    pub(super) is_retained: bool,
    pub(super) is_duplicate: bool,
    /// The number of the message is its payload. `None`: that is empty.
    pub(super) number: Option<usize>,
}

fn text(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("short texts");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    let length = u8::try_from(bytes.len()).ok().filter(|it| *it < 0x80);
    [&[length.expect("short packets")], bytes].concat()
}

impl Publish {
    fn payload(&self) -> String {
        self.number.map(|it| it.to_string()).unwrap_or_default()
    }
}

impl Packet {
    pub(super) fn bytes(&self, is_v5: bool) -> Vec<u8> {
        let properties = |all: &[u8]| if is_v5 { with_length(all) } else { Vec::new() };
        let short = |number: u16| number.to_be_bytes().to_vec();
        let (first, parts) = match self {
            Packet::Connect(it) => {
                let will_flags = it.will.as_ref().map_or(0, |(will, _)| 4 | will.qos << 3);
                let flags = 0xc0 | will_flags | u8::from(it.is_clean_start) << 1;
                let expiry = it.expiry_seconds.to_be_bytes();
                let mut parts = vec![
                    text("MQTT"),
                    vec![4 + u8::from(is_v5), flags, 0, 0],
                    properties(&[&[0x11], &expiry[..], &[0x21], &short(it.window)].concat()),
                    text(&it.id),
                ];
                if let Some((will, delay)) = &it.will {
                    parts.push(properties(&[&[0x18], &delay.to_be_bytes()[..]].concat()));
                    parts.extend([text(&will.topic), text(&will.payload())]);
                }
                parts.extend([text(it.user), text(it.user)]);
                (0x10, parts)
            }
            Packet::Publish(it) => {
                let flags = u8::from(it.is_duplicate) << 3 | it.qos << 1 | u8::from(it.is_retained);
                let id = if it.qos > 0 { short(it.id) } else { Vec::new() };
                let parts = vec![text(&it.topic), id, properties(b""), it.payload().into()];
                (0x30 | flags, parts)
            }
            Packet::Ack(first, id, _) => (*first, vec![short(*id)]),
            Packet::Subscribe(id, filters, options) => {
                let each = filters.iter().flat_map(|it| [text(it), vec![*options]]);
                let before = [short(*id), properties(b"")];
                (0x82, before.into_iter().chain(each).collect())
            }
            Packet::Unsubscribe(id, it) => (0xa2, vec![short(*id), properties(b""), text(it)]),
            Packet::Disconnect => (0xe0, Vec::new()),
            Packet::Connack(..) | Packet::Changed(..) => unreachable!("only a server sends it"),
        };
        [vec![first], with_length(&parts.concat())].concat()
    }

    /// Takes the first packet of a server, if it is whole.
    pub(super) fn take(input: &mut Vec<u8>, is_v5: bool) -> Option<Packet> {
        let digits = 1 + input.iter().skip(1).position(|byte| *byte < 0x80)?;
        let length = (input[1..=digits].iter().rev())
            .fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
        let first = input[0];
        let body = input.get(1 + digits..=digits + length)?.to_vec();
        input.drain(..=digits + length);
        let short = |at: usize| u16::from_be_bytes([body[at], body[at + 1]]);
        let behind_properties = |at: usize| {
            if is_v5 {
                &body[at + 1 + usize::from(body[at])..]
            } else {
                &body[at..]
            }
        };
        let code = |bytes: &[u8]| bytes.first().copied().unwrap_or(0);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("UTF-8");
        Some(match first {
            0x20 => Packet::Connack(body[0] == 1, body[1]),
            // A wildcard has matched an answer of the JetStream API.
            0x30 if body[2..].starts_with(b"in/") => return Packet::take(input, is_v5),
            0x30..0x40 => {
                let qos = first >> 1 & 3;
                let end = 2 + usize::from(short(0));
                let payload = text(behind_properties(end + 2 * usize::from(qos > 0)));
                Packet::Publish(Publish {
                    topic: text(&body[2..end]),
                    qos,
                    id: if qos > 0 { short(end) } else { 0 },
                    is_retained: first & 1 != 0,
                    is_duplicate: first & 8 != 0,
                    number: (!payload.is_empty()).then(|| payload.parse().expect("a number")),
                })
            }
            PUBACK | PUBREC | PUBREL | PUBCOMP => Packet::Ack(first, short(0), code(&body[2..])),
            0x90 | 0xb0 => Packet::Changed(short(0), code(behind_properties(2))),
            0xe0 if is_v5 => Packet::Disconnect,
            _ => panic!("no server sends {first:x} {body:x?}"),
        })
    }
}

/// The topics of shared subscriptions begin so. No other filter matches them.
pub(super) fn is_shared(topic: &str) -> bool {
    topic.starts_with("$s/")
}

/// Whether a filter matches a topic.
pub(super) fn matches(filter: &str, topic: &str) -> bool {
    let filter = filter.strip_prefix("$share/g/").unwrap_or(filter);
    if topic.starts_with('$') && filter.starts_with(['#', '+']) {
        return false;
    }
    let mut levels = topic.split('/');
    for wanted in filter.split('/') {
        match (wanted, levels.next()) {
            ("#", _) => return true,
            (_, Some(level)) if wanted == "+" || wanted == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}
