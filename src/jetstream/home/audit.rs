//! Reports requests to the API, with the client and the answer, to clients that listen. *Control
//! path.*
//!
//! An answer may take a while: it waits for the disk, or for long work. Until then, a ticket stands
//! in place of the reply subject, and the home recognises the answer by it. The ticket has the
//! reply subject in it, so an answer is never lost, even if its report is.

use super::Home;
use crate::advisory::{AUDIT_SUBJECT, Advisory};
use crate::api::Call;
use crate::consumer::Interest;
use crate::stream::Publication;
use std::collections::BTreeMap;
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::headers;

/// Requests that are reported when they are answered.
#[derive(Debug, Default)]
pub(super) struct Audits {
    /// By the number of the ticket, so the first one is the oldest.
    reported: BTreeMap<u64, Audited>,
    bytes: usize,
    /// The number of the last ticket.
    last: u64,
}

#[derive(Debug)]
struct Audited {
    subject: String,
    request: String,
    client: ClientInfo,
}

/// Requests that wait take this memory at most. Beyond it, the oldest ones are not reported.
const BYTES_MAX: usize = 8 << 20;

/// What a request costs beside its content.
const REQUEST_BYTES: usize = 1000;

/// The beginning of a ticket. Its number follows, then the reply subject. Subjects have no blanks,
/// so no client can forge a ticket.
const TICKET: &[u8] = b"audit ";
/// Digits of the number.
const DIGITS: usize = 20;

impl Audited {
    fn bytes(&self) -> usize {
        REQUEST_BYTES + self.subject.len() + self.request.len()
    }
}

impl Audits {
    /// Whether there has been a ticket.
    pub(super) fn have_begun(&self) -> bool {
        self.last > 0
    }

    /// Returns a ticket with the reply subject.
    fn add(&mut self, audited: Audited, reply: &[u8]) -> Vec<u8> {
        self.last += 1;
        self.bytes += audited.bytes();
        self.reported.insert(self.last, audited);
        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.reported.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
        let number = format!("{:0DIGITS$}", self.last);
        [TICKET, number.as_bytes(), reply].concat()
    }

    fn take(&mut self, number: &[u8]) -> Option<Audited> {
        let number = std::str::from_utf8(number).ok()?.parse().ok()?;
        let audited = self.reported.remove(&number)?;
        self.bytes -= audited.bytes();
        Some(audited)
    }
}

/// Whether an answer is for a request that may be reported.
pub(super) fn is_ticket(to: &[u8]) -> bool {
    to.starts_with(TICKET) && to.len() >= TICKET.len() + DIGITS
}

impl Home {
    /// Returns the ticket that stands for the reply subject of a request, if it is reported.
    pub(super) fn begin_audit(
        &mut self,
        call: &Call<'_>,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> Option<Vec<u8>> {
        if !call.is_counted() || !clients.exists(AUDIT_SUBJECT.as_bytes()) {
            return None;
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let subject = message.subject.as_bytes();
        let without_domain = self.without_domain(subject);
        let audited = Audited {
            subject: text(without_domain.as_deref().unwrap_or(subject)),
            request: text(message.payload),
            client: self.client_of(message.headers),
        };
        Some(self.audits.add(audited, message.reply))
    }

    /// The client that asks, as the server's header tells.
    fn client_of(&self, block: &[u8]) -> ClientInfo {
        let mut headers = headers::iter(block);
        let own = headers.find(|(name, _)| *name == REQUEST_INFO.as_bytes());
        let client = own.and_then(|(_, value)| serde_json::from_slice(value).ok());
        let mut client: ClientInfo = client.unwrap_or_default();
        if *client.account != *self.account {
            // It asks through an import.
            client.service = self.account.to_string();
            client.server.clone_from(&self.server.name);
        }
        client
    }

    /// Takes the next message of a stream, if it answers a request that is reported.
    pub(super) fn pass_on_answer(&mut self, key: u32) -> bool {
        let held = self.streams.get_mut(key);
        let answer = held.and_then(|held| held.stream.next_answer(is_ticket));
        answer.is_some_and(|(ticket, payload)| {
            self.end_audit(&ticket, &payload);
            true
        })
    }

    /// Sends an answer to the client that has asked, and reports it.
    pub(super) fn end_audit(&mut self, ticket: &[u8], payload: &[u8]) {
        let (number, reply) = ticket[TICKET.len()..].split_at(DIGITS);
        self.answer(reply, b"", payload);
        let Some(audited) = self.audits.take(number) else {
            return;
        };
        let server = self.server.name.clone();
        self.send_advisory(&Advisory::Request {
            server: &server,
            client: &audited.client,
            subject: &audited.subject,
            request: &audited.request,
            response: &String::from_utf8_lossy(payload),
        });
    }
}
