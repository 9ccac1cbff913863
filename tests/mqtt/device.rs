//! An MQTT client that sends and reads single packets. It shares no code with the broker.

use crate::links::nodes::{Node, Port};
use crate::support::RawClient;
use crate::support::cluster::PATIENCE;
use std::io;
use std::time::Duration;

pub(crate) const CONNACK: u8 = 0x20;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const DISCONNECT: u8 = 0xe0;
pub(crate) const AUTH: u8 = 0xf0;

/// Flags of `PUBLISH`.
pub(crate) const RETAIN: u8 = 1;
pub(crate) const QOS_1: u8 = 2;
pub(crate) const QOS_2: u8 = 4;
pub(crate) const DUP: u8 = 8;

/// What `CONNECT` says.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hello {
    pub(crate) id: String,
    pub(crate) is_v5: bool,
    pub(crate) resumes: bool,
    pub(crate) keep_alive: u16,
    pub(crate) login: Option<[String; 2]>,
    /// Its properties, topic and payload as they are sent. It has QoS 1.
    pub(crate) will: Option<Vec<u8>>,
    pub(crate) properties: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Device {
    pub(crate) raw: RawClient,
    pub(crate) has_session: bool,
    is_v5: bool,
    last_id: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) flags: u8,
    pub(crate) topic: String,
    pub(crate) id: u16,
    pub(crate) properties: Vec<u8>,
    pub(crate) payload: String,
}

pub(crate) fn string(text: impl AsRef<[u8]>) -> Vec<u8> {
    let length = u16::try_from(text.as_ref().len()).expect("a short text");
    [&length.to_be_bytes(), text.as_ref()].concat()
}

/// The bytes behind their length.
pub(crate) fn counted(bytes: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    let mut rest = bytes.len();
    while rest > 127 {
        all.push(rest.to_le_bytes()[0] | 128);
        rest >>= 7;
    }
    all.push(rest.to_le_bytes()[0]);
    [&all, bytes].concat()
}

pub(crate) fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    [vec![first], counted(body)].concat()
}

pub(crate) fn property(kind: u8, text: impl AsRef<[u8]>) -> Vec<u8> {
    [vec![kind], string(text)].concat()
}

pub(crate) fn seconds(kind: u8, seconds: u32) -> Vec<u8> {
    [&[kind][..], &seconds.to_be_bytes()].concat()
}

pub(crate) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

impl Hello {
    pub(crate) fn clean(id: &str) -> Hello {
        let id = id.to_owned();
        Hello {
            id,
            ..Hello::default()
        }
    }

    pub(crate) fn persistent(id: &str) -> Hello {
        Hello {
            resumes: true,
            ..Hello::clean(id)
        }
    }

    /// A persistent session lasts for an hour, unless the properties say otherwise.
    pub(crate) fn v5(mut self, properties: &[u8]) -> Hello {
        self.is_v5 = true;
        self.properties = properties.to_vec();
        if self.resumes && properties.first() != Some(&0x11) {
            self.properties.extend(seconds(0x11, 3600));
        }
        self
    }

    pub(crate) fn login(self, user: &str, password: &str) -> Hello {
        Hello {
            login: Some([user, password].map(str::to_owned)),
            ..self
        }
    }

    pub(crate) fn will(mut self, topic: &str, properties: &[u8]) -> Hello {
        let properties = if self.is_v5 {
            counted(properties)
        } else {
            Vec::new()
        };
        self.will = Some([properties, string(topic), string("gone")].concat());
        self
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let flags = (u8::from(!self.resumes) * 2)
            | (u8::from(self.will.is_some()) * 0x0c)
            | (u8::from(self.login.is_some()) * 0xc0);
        let mut body = string("MQTT");
        body.extend([4 + u8::from(self.is_v5), flags]);
        body.extend(self.keep_alive.to_be_bytes());
        if self.is_v5 {
            body.extend(counted(&self.properties));
        }
        body.extend(string(&self.id));
        body.extend(self.will.iter().flatten());
        body.extend(self.login.iter().flatten().flat_map(string));
        packet(0x10, &body)
    }

    /// Sends it, and does not wait.
    pub(crate) fn say(&self, mut raw: RawClient) -> Device {
        raw.patience(PATIENCE).leave_pings();
        raw.send(&self.bytes()).expect("the server reads");
        Device {
            raw,
            has_session: false,
            is_v5: self.is_v5,
            last_id: 0,
        }
    }

    /// The error is the code of `CONNACK`.
    pub(crate) fn try_at(&self, node: &Node) -> Result<Device, u8> {
        self.say(dial(node)).admitted()
    }

    #[track_caller]
    pub(crate) fn at(&self, node: &Node) -> Device {
        self.try_at(node).expect("the device is let in")
    }
}

pub(crate) fn dial(node: &Node) -> RawClient {
    RawClient::connect(node.address(Port::Mqtt)).expect("the server accepts connections")
}

impl Device {
    #[track_caller]
    pub(crate) fn admitted(mut self) -> Result<Device, u8> {
        let body = self.expect(CONNACK);
        self.has_session = body[0] == 1;
        if body[1] == 0 { Ok(self) } else { Err(body[1]) }
    }

    pub(crate) fn send(&mut self, first: u8, body: &[u8]) {
        self.raw
            .send(&packet(first, body))
            .expect("the server reads");
    }

    pub(crate) fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let first = self.raw.exactly(1)?[0];
        self.read_behind(first)
    }

    fn read_behind(&mut self, first: u8) -> io::Result<(u8, Vec<u8>)> {
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.raw.exactly(1)?[0];
            length |= usize::from(byte & 127) << shift;
            if byte < 128 {
                break;
            }
        }
        Ok((first, self.raw.exactly(length)?))
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, wanted: u8) -> Vec<u8> {
        let (first, body) = self.read().expect("a packet");
        assert_eq!(first, wanted, "{:?}", String::from_utf8_lossy(&body));
        body
    }

    fn properties(&self, properties: &[u8]) -> Vec<u8> {
        if self.is_v5 {
            counted(properties)
        } else {
            Vec::new()
        }
    }

    /// Returns the code of `SUBACK`.
    #[track_caller]
    pub(crate) fn subscribe_with(&mut self, filter: &str, options: u8, properties: &[u8]) -> u8 {
        self.send(
            0x82,
            &[
                vec![0, 1],
                self.properties(properties),
                string(filter),
                vec![options],
            ]
            .concat(),
        );
        *self.expect(0x90).last().expect("a code")
    }

    #[track_caller]
    pub(crate) fn subscribed(mut self, filter: &str, qos: u8) -> Device {
        assert_eq!(self.subscribe_with(filter, qos, &[]), qos);
        self
    }

    #[track_caller]
    pub(crate) fn unsubscribe(&mut self, filter: &str) {
        self.send(
            0xa2,
            &[vec![0, 1], self.properties(&[]), string(filter)].concat(),
        );
        self.expect(0xb0);
    }

    /// Sends `PUBLISH`, and does not wait.
    pub(crate) fn offer(
        &mut self,
        flags: u8,
        id: u16,
        topic: &str,
        properties: &[u8],
        payload: &str,
    ) {
        let id = if flags & 6 == 0 {
            Vec::new()
        } else {
            id.to_be_bytes().to_vec()
        };
        self.send(
            0x30 | flags,
            &[
                string(topic),
                id,
                self.properties(properties),
                payload.into(),
            ]
            .concat(),
        );
    }

    /// Goes through all acknowledgements. Returns the code of the first.
    #[track_caller]
    pub(crate) fn publish_with(
        &mut self,
        flags: u8,
        topic: &str,
        properties: &[u8],
        payload: &str,
    ) -> u8 {
        self.last_id += 1;
        let id = self.last_id.to_be_bytes();
        self.offer(flags, self.last_id, topic, properties, payload);
        if flags & 6 == 0 {
            return 0;
        }
        let body = self.expect(if flags & QOS_1 == 0 { PUBREC } else { PUBACK });
        let code = body.get(2).copied().unwrap_or(0);
        assert_eq!(body[..2], id);
        if flags & QOS_2 != 0 && code < 0x80 {
            self.send(PUBREL, &id);
            assert_eq!(self.expect(PUBCOMP)[..2], id);
        }
        code
    }

    #[track_caller]
    pub(crate) fn publish(&mut self, flags: u8, topic: &str, payload: &str) {
        assert!(self.publish_with(flags, topic, &[], payload) < 0x80);
    }

    /// The next message, which it does not acknowledge.
    #[track_caller]
    pub(crate) fn peek(&mut self) -> Published {
        let packet = self.read().expect("a message");
        self.parse(packet)
    }

    #[track_caller]
    fn parse(&self, packet: (u8, Vec<u8>)) -> Published {
        let (first, body) = packet;
        assert_eq!(first >> 4, 3, "{body:?}");
        let mut rest = &body[..];
        let mut take = |length: usize| rest.split_off(..length).expect("a whole packet");
        let number = |bytes: &[u8]| u16::from_be_bytes([bytes[0], bytes[1]]);
        let length = number(take(2));
        let topic = String::from_utf8_lossy(take(length.into())).into();
        let id = if first & 6 == 0 { 0 } else { number(take(2)) };
        let length = if self.is_v5 { take(1)[0] } else { 0 };
        assert!(length < 128, "the tests have short properties");
        let properties = take(length.into()).to_vec();
        let payload = String::from_utf8_lossy(rest).into();
        Published {
            flags: first & 15,
            topic,
            id,
            properties,
            payload,
        }
    }

    /// The same with `PUBACK`, or with `PUBREC` up to `PUBCOMP`.
    #[track_caller]
    pub(crate) fn take(&mut self) -> Published {
        let message = self.peek();
        self.acknowledge(message)
    }

    /// The same, if a message begins within this time.
    #[track_caller]
    pub(crate) fn take_within(&mut self, time: Duration) -> Option<Published> {
        let first = self.raw.patience(time).exactly(1);
        self.raw.patience(PATIENCE);
        let packet = self.read_behind(first.ok()?[0]).expect("a whole packet");
        let message = self.parse(packet);
        Some(self.acknowledge(message))
    }

    #[track_caller]
    fn acknowledge(&mut self, message: Published) -> Published {
        let id = message.id.to_be_bytes();
        if message.flags & QOS_1 != 0 {
            self.send(PUBACK, &id);
        } else if message.flags & QOS_2 != 0 {
            self.send(PUBREC, &id);
            assert_eq!(self.expect(PUBREL)[..2], id);
            self.send(PUBCOMP, &id);
        }
        message
    }

    /// The topics of the messages up to one to `last`.
    #[track_caller]
    pub(crate) fn until_last(&mut self) -> Vec<String> {
        std::iter::from_fn(|| Some(self.take().topic).filter(|topic| topic != "last")).collect()
    }

    #[track_caller]
    pub(crate) fn ping(&mut self) {
        self.send(0xc0, &[]);
        self.expect(0xd0);
    }

    /// Says `DISCONNECT`, and waits until the server has closed the connection.
    #[track_caller]
    pub(crate) fn leave(mut self) {
        self.send(DISCONNECT, &[]);
        self.await_end();
    }

    /// Returns the reason in the server's `DISCONNECT`, if it has sent one.
    #[track_caller]
    pub(crate) fn await_end(&mut self) -> Option<u8> {
        let mut reason = None;
        loop {
            match self.read() {
                Ok((DISCONNECT, body)) => reason = body.first().copied(),
                Ok(other) => panic!("the end is expected: {other:?}"),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => panic!("it stays open"),
                Err(_) => return reason,
            }
        }
    }
}
