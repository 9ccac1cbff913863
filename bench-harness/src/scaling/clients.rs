//! Sans-IO clients that publish and subscribe. Each verifies the content and the order of the
//! messages that it receives.

use super::loads::Shape;
use crate::stamp::Stamp;
use crate::wire::nats::Nats;
use crate::wire::{Message, Wire};

/// The first subscription id that a client may choose. The lower ones are used while connecting.
pub(super) const FIRST_FREE_SID: u64 = 16;

/// The protocol behaviour of one connection.
pub(super) trait Client: Send {
    /// Appends what the client sends at the start of a round.
    fn start_round(&mut self, _wire: &Nats, _out: &mut Vec<u8>) {}

    /// Verifies a message and appends any response. Returns the number of completed operations.
    fn handle_message(
        &mut self,
        message: &Message<'_>,
        _wire: &Nats,
        _out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        Err(unexpected(message))
    }
}

/// Describes a message that failed verification.
pub(super) fn unexpected(message: &Message<'_>) -> String {
    let excerpt = |bytes: &[u8]| bytes[..bytes.len().min(200)].escape_ascii().to_string();
    format!(
        "a message to {} is unexpected, out of order or damaged: {}{}",
        excerpt(message.subject),
        excerpt(message.header),
        excerpt(message.payload)
    )
}

/// Writes a stamp without times into the payload.
pub(super) fn write_stamp(payload: &mut [u8], publisher: u16, sequence: u32) {
    let stamp = Stamp {
        publisher,
        sequence,
        intended_ns: 0,
        written_ns: 0,
    };
    stamp.write(payload);
}

/// Whether the payload is intact, and is this message of this publisher.
pub(super) fn has_stamp(payload: &[u8], publisher: u16, sequence: u32) -> bool {
    Stamp::read(payload)
        .is_ok_and(|stamp| stamp.publisher == publisher && stamp.sequence == sequence)
}

pub(super) struct Publisher {
    pub(super) number: u16,
    pub(super) subject: String,
    pub(super) depth: u32,
    pub(super) payload: Vec<u8>,
    pub(super) sent: u32,
}

impl Client for Publisher {
    fn start_round(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        for _ in 0..self.depth {
            write_stamp(&mut self.payload, self.number, self.sent);
            wire.publish(out, self.subject.as_bytes(), None, &self.payload);
            self.sent += 1;
        }
    }
}

/// Receives all messages of one publisher, directly or from a consumer.
pub(super) struct Subscriber {
    pub(super) publisher: u16,
    /// With a pull, the subscriber requests each round's messages, and acknowledges them.
    pub(super) pull: Option<Pull>,
    pub(super) received: u32,
}

/// A request for the next messages of a pull consumer.
pub(super) struct Pull {
    pub(super) subject: String,
    pub(super) inbox: String,
    pub(super) batch: u32,
}

impl Pull {
    fn write(&self, inbox: &str, wire: &Nats, out: &mut Vec<u8>) {
        let body = format!("{{\"batch\":{}}}", self.batch);
        let reply = Some(inbox.as_bytes());
        wire.publish(out, self.subject.as_bytes(), reply, body.as_bytes());
    }
}

impl Client for Subscriber {
    fn start_round(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        if let Some(pull) = &self.pull {
            pull.write(&pull.inbox, wire, out);
        }
    }

    fn handle_message(
        &mut self,
        message: &Message<'_>,
        wire: &Nats,
        out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        if !has_stamp(message.payload, self.publisher, self.received) {
            return Err(unexpected(message));
        }

        self.received += 1;
        if self.pull.is_some() {
            respond(message, b"", wire, out)?;
        }
        Ok(1)
    }
}

/// Answers each request with its payload.
pub(super) struct Responder;

impl Client for Responder {
    fn handle_message(
        &mut self,
        message: &Message<'_>,
        wire: &Nats,
        out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        respond(message, message.payload, wire, out)?;
        Ok(0)
    }
}

fn respond(
    message: &Message<'_>,
    payload: &[u8],
    wire: &Nats,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let reply = message.reply.ok_or_else(|| unexpected(message))?;
    wire.publish(out, reply, None, payload);
    Ok(())
}

/// Fetches one message per round as the Go client does: it subscribes to a new inbox, pulls, and
/// unsubscribes.
pub(super) struct Fetcher {
    pub(super) pull: Pull,
    pub(super) payload_bytes: usize,
    pub(super) fetched: u64,
}

impl Client for Fetcher {
    fn start_round(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        let sid = FIRST_FREE_SID + self.fetched;
        let inbox = format!("{}.{sid}", self.pull.inbox);
        out.extend_from_slice(format!("SUB {inbox} {sid}\r\n").as_bytes());
        self.pull.write(&inbox, wire, out);
    }

    fn handle_message(
        &mut self,
        message: &Message<'_>,
        wire: &Nats,
        out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        if message.payload != stored_value(self.fetched, self.payload_bytes).as_bytes() {
            return Err(unexpected(message));
        }

        respond(message, b"", wire, out)?;
        let sid = FIRST_FREE_SID + self.fetched;
        out.extend_from_slice(format!("UNSUB {sid}\r\n").as_bytes());
        self.fetched += 1;
        Ok(1)
    }
}

/// Returns the payload of a message that is stored before the load starts.
pub(super) fn stored_value(number: u64, payload_bytes: usize) -> String {
    format!("{number:payload_bytes$}")
}

/// Adds `depth` subscriptions per round. A message to the last one shows that the server has
/// accepted them, because a rejected subscription is an error on the connection.
pub(super) struct Registrar {
    pub(super) number: u16,
    pub(super) shape: Shape,
    pub(super) depth: u32,
    pub(super) subscribed: u64,
}

impl Client for Registrar {
    fn start_round(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        let ending = match self.shape {
            Shape::Literal => "run",
            Shape::Wildcard => ">",
            Shape::Queue => "run workers",
        };
        for _ in 0..self.depth {
            self.subscribed += 1;
            let sid = FIRST_FREE_SID + self.subscribed;
            let line = format!("SUB dev.{}-{sid}.cmd.{ending} {sid}\r\n", self.number);
            out.extend_from_slice(line.as_bytes());
        }

        let sid = FIRST_FREE_SID + self.subscribed;
        let subject = format!("dev.{}-{sid}.cmd.run", self.number);
        wire.publish(out, subject.as_bytes(), None, b"");
    }

    fn handle_message(
        &mut self,
        message: &Message<'_>,
        _wire: &Nats,
        _out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        if message.subscription != Some(FIRST_FREE_SID + self.subscribed) {
            return Err(unexpected(message));
        }
        Ok(self.depth.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Credentials;

    #[test]
    fn a_subscriber_rejects_a_gap_a_repetition_and_another_publisher() {
        let wire = Nats::new(&Credentials::default(), "test");
        let mut subscriber = Subscriber {
            publisher: 7,
            pull: None,
            received: 0,
        };
        let mut accepts = |publisher, sequence| {
            let mut payload = [0; 32];
            write_stamp(&mut payload, publisher, sequence);
            let message = Message {
                subscription: Some(1),
                subject: b"a",
                reply: None,
                header: b"",
                payload: &payload,
                is_no_responders: false,
            };
            let result = subscriber.handle_message(&message, &wire, &mut Vec::new());
            result.is_ok()
        };

        assert!(accepts(7, 0));
        assert!(!accepts(7, 0));
        assert!(!accepts(7, 2));
        assert!(!accepts(8, 1));
        assert!(accepts(7, 1));
    }
}
