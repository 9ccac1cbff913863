//! Reports requests to the API, with the client and the answer, to clients that listen. *Control
//! path.*
//!
//! An answer may take a while: it waits for the disk, or for long work. Until then, a ticket stands
//! in place of the reply subject, and the host recognises the answer by it. The ticket has the
//! reply subject in it, so an answer is never lost, even if its report is.

use super::responder::Responder;
use crate::advisory::{AUDIT_SUBJECT, Advisory};
use crate::api::Call;
use crate::consumer::Interest;
use crate::stream::Publication;
use std::borrow::Cow;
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

    /// Whether no request waits to be reported.
    pub(super) fn are_answered(&self) -> bool {
        self.reported.is_empty()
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

impl Responder {
    /// The client of a request, if the request is to be reported.
    pub(super) fn audited_client(
        &self,
        call: &Call<'_>,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientInfo>> {
        let is_audited = call.is_counted() && clients.exists(AUDIT_SUBJECT.as_bytes());
        is_audited.then(|| Box::new(self.client_of(message.headers, clients)))
    }

    /// Where the answer to a request goes: to its reply subject, or to a ticket if it is reported.
    pub(super) fn reply_to<'a>(
        &mut self,
        message: &Publication<'a>,
        audited: Option<&ClientInfo>,
    ) -> Cow<'a, [u8]> {
        let Some(client) = audited else {
            return message.reply.into();
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let audited = Audited {
            subject: text(&self.without_domain(message.subject.as_bytes())),
            request: text(message.payload),
            client: client.clone(),
        };
        self.audits.add(audited, message.reply).into()
    }

    /// The client that asks.
    fn client_of(&self, block: &[u8], clients: &dyn Interest) -> ClientInfo {
        let imported = || {
            let mut headers = headers::iter(block);
            let (_, info) = headers.find(|(name, _)| *name == REQUEST_INFO.as_bytes())?;
            serde_json::from_slice(info).ok()
        };
        let mut client = clients.requester().or_else(imported).unwrap_or_default();
        if *client.account != *self.account {
            // It asks through an import.
            client.service = self.account.to_string();
            client.server.clone_from(&self.server.name);
        }
        client
    }

    /// Sends an answer to the client that has asked, and reports it.
    pub(super) fn end_audit(&mut self, ticket: &[u8], headers: &[u8], payload: &[u8]) {
        let (number, reply) = ticket[TICKET.len()..].split_at(DIGITS);
        self.answer(reply, headers, payload);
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
