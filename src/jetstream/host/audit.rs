//! Publishes an audit advisory for each API request, with its client and its response, if the
//! advisory has a subscriber. *Control path.*
//!
//! A response may be delayed by the disk or by long-running work. Until it is sent, the request's
//! reply subject is replaced by a *ticket*: a pseudo-subject with a unique number. When a response
//! is addressed to a ticket, the number identifies its request. The ticket contains the reply
//! subject, so a response is never lost, even if its advisory is.

use std::collections::BTreeMap;
use trunkline_base::subject::relayed;
use trunkline_protocols::events::client_info::ClientInfo;

/// Pending requests that get an audit advisory when they are answered.
#[derive(Debug, Default)]
pub(super) struct PendingAudits {
    /// Keyed by ticket number, so the first entry is the oldest.
    pending: BTreeMap<u64, AuditedRequest>,
    bytes: usize,
    /// The number of the last ticket.
    last_ticket: u64,
}

#[derive(Debug)]
pub(super) struct AuditedRequest {
    pub(super) subject: String,
    pub(super) request: String,
    pub(super) client: ClientInfo,
}

/// Maximum memory for pending requests. Beyond it, the oldest ones get no audit advisory.
const MAX_PENDING_BYTES: usize = 8 << 20;

/// Memory overhead of a request, excluding its content.
const REQUEST_OVERHEAD_BYTES: usize = 1000;

/// The prefix of a ticket. It is followed by the ticket's number and the reply subject. Subjects
/// cannot contain spaces, and this prefix does, so no client can forge a ticket.
const TICKET_PREFIX: &[u8] = b"audit ";
/// Number of digits in a ticket's number.
const TICKET_DIGITS: usize = 20;

impl AuditedRequest {
    fn bytes(&self) -> usize {
        REQUEST_OVERHEAD_BYTES + self.subject.len() + self.request.len()
    }
}

impl PendingAudits {
    /// Whether any ticket has been issued.
    pub(super) fn has_issued_tickets(&self) -> bool {
        self.last_ticket > 0
    }

    /// Whether no audited request is pending.
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Records a request, and returns a ticket that contains `reply`.
    pub(super) fn add(&mut self, audited: AuditedRequest, reply: &[u8]) -> Vec<u8> {
        self.last_ticket += 1;
        self.bytes += audited.bytes();
        self.pending.insert(self.last_ticket, audited);

        while self.bytes > MAX_PENDING_BYTES
            && let Some((_, oldest)) = self.pending.pop_first()
        {
            self.bytes -= oldest.bytes();
        }

        let number = format!("{:0TICKET_DIGITS$}", self.last_ticket);
        [TICKET_PREFIX, number.as_bytes(), reply].concat()
    }

    pub(super) fn take(&mut self, digits: &[u8]) -> Option<AuditedRequest> {
        let number = std::str::from_utf8(digits).ok()?.parse().ok()?;
        let audited = self.pending.remove(&number)?;
        self.bytes -= audited.bytes();
        Some(audited)
    }
}

/// Whether `subject` is a ticket rather than a plain reply subject.
pub(super) fn is_ticket(subject: &[u8]) -> bool {
    subject.starts_with(TICKET_PREFIX) && subject.len() >= TICKET_PREFIX.len() + TICKET_DIGITS
}

/// Splits a ticket into the digits of its number and its reply subject.
pub(super) fn split_ticket(ticket: &[u8]) -> (&[u8], &[u8]) {
    ticket[TICKET_PREFIX.len()..].split_at(TICKET_DIGITS)
}

/// Extracts the client's reply subject from a ticket, or from the subject of a relayed response.
/// Returns any other subject unchanged.
pub(super) fn strip_ticket(subject: &[u8]) -> &[u8] {
    let reply = if is_ticket(subject) {
        split_ticket(subject).1
    } else {
        subject
    };
    relayed::parse(reply).map_or(reply, |relayed| relayed.reply)
}
