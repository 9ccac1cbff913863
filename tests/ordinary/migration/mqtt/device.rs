//! A client of MQTT 3.1.1 that sends only what it is told to, so that it can leave work half done.

use crate::support::cluster::PATIENCE;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// The first bytes of packets.
pub(super) const PUBACK: u8 = 0x40;
pub(super) const PUBREC: u8 = 0x50;
pub(super) const PUBREL: u8 = 0x62;
pub(super) const PUBCOMP: u8 = 0x70;
/// Flags of `PUBLISH`.
pub(super) const RETAIN: u8 = 1;
pub(super) const QOS_1: u8 = 2;
pub(super) const QOS_2: u8 = 4;
pub(super) const DUPLICATE: u8 = 8;

#[derive(Debug)]
pub(super) struct Device {
    socket: TcpStream,
    pub(super) has_session: bool,
    /// Messages that have come before an answer.
    early: Vec<(u8, Vec<u8>)>,
}

fn text(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("it is short");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}

impl Device {
    /// Without an id, its session is clean. Fails while the server has no sessions to give.
    pub(super) fn try_connect(address: SocketAddr, id: &str) -> Result<Device, String> {
        let socket = TcpStream::connect(address).map_err(|error| error.to_string())?;
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        socket.set_nodelay(true).expect("a socket");
        let mut own = Device {
            socket,
            has_session: false,
            early: Vec::new(),
        };
        let flags = vec![4, u8::from(id.is_empty()) << 1, 0, 0];
        own.send(0x10, &[text("MQTT"), flags, text(id)].concat());
        let mut answer = [0; 4];
        let read = own.socket.read_exact(&mut answer);
        read.map_err(|error| error.to_string())?;
        own.has_session = answer[2] == 1;
        match answer {
            [0x20, 2, _, 0] => Ok(own),
            other => Err(format!("{other:?}")),
        }
    }

    fn send(&mut self, first: u8, body: &[u8]) {
        let length = u8::try_from(body.len()).ok().filter(|it| *it < 128);
        let packet = [&[first, length.expect("it is short")], body].concat();
        self.socket.write_all(&packet).expect("the server reads");
    }

    fn read(&mut self) -> (u8, Vec<u8>) {
        let mut head = [0; 2];
        self.socket.read_exact(&mut head).expect("a packet");
        assert!(head[1] < 128, "a long packet");
        let mut body = vec![0; head[1].into()];
        self.socket.read_exact(&mut body).expect("its body");
        (head[0], body)
    }

    /// The body of the next packet that is no message.
    fn answer(&mut self, expected: u8) -> Vec<u8> {
        loop {
            let (first, body) = self.read();
            if first >> 4 != 3 {
                assert_eq!(first, expected, "{body:?}");
                return body;
            }
            self.early.push((first, body));
        }
    }

    pub(super) fn say(&mut self, first: u8, id: u16) {
        self.send(first, &id.to_be_bytes());
    }

    pub(super) fn hear(&mut self, first: u8, id: u16) {
        assert_eq!(self.answer(first), id.to_be_bytes());
    }

    pub(super) fn subscribe(&mut self, filter: &str, qos: u8) {
        self.send(0x82, &[vec![0, 1], text(filter), vec![qos]].concat());
        assert_eq!(self.answer(0x90), [0, 1, qos]);
    }

    /// Sends a message, and waits for its first acknowledgement.
    pub(super) fn offer(&mut self, topic: &str, payload: &str, flags: u8, id: u16) {
        let has_id = flags & (QOS_1 | QOS_2) != 0;
        let written = &id.to_be_bytes()[..2 * usize::from(has_id)];
        let body = [&text(topic), written, payload.as_bytes()].concat();
        self.send(0x30 | flags, &body);
        if has_id {
            self.hear(if flags & QOS_1 != 0 { PUBACK } else { PUBREC }, id);
        }
    }

    pub(super) fn publish(&mut self, topic: &str, payload: &str, flags: u8) {
        self.offer(topic, payload, flags, 1);
        if flags & QOS_2 != 0 {
            self.say(PUBREL, 1);
            self.hear(PUBCOMP, 1);
        }
    }

    /// The next message as `TOPIC PAYLOAD QOS`, perhaps with ` retained`, and its identifier.
    pub(super) fn message(&mut self) -> (String, u16) {
        let (first, body) = match self.early.is_empty() {
            true => self.read(),
            false => self.early.remove(0),
        };
        assert_eq!(first >> 4, 3, "{body:?}");
        let (topic, rest) = body[2..].split_at(body[1].into());
        let qos = first >> 1 & 3;
        let (id, payload) = match rest {
            [high, low, payload @ ..] if qos > 0 => (u16::from_be_bytes([*high, *low]), payload),
            _ => (0, rest),
        };
        let [topic, payload] = [topic, payload].map(String::from_utf8_lossy);
        let retained = if first & RETAIN != 0 { " retained" } else { "" };
        (format!("{topic} {payload} {qos}{retained}"), id)
    }

    /// Says goodbye, and waits until the server has closed the connection.
    pub(super) fn leave(mut self) {
        self.send(0xe0, b"");
        let _ = self.socket.read_to_end(&mut Vec::new());
    }
}
