//! Publishes an audit advisory for each API request, with its client and its response, if the
//! advisory has a subscriber. *Control path.*
//!
//! A response may be delayed by the disk or by long-running work. Until it is sent, the request's
//! reply subject is replaced by a *ticket*: a pseudo-subject with a unique number. When a response
//! is addressed to a ticket, the number identifies its request. The ticket contains the reply
//! subject, so a response is never lost, even if its advisory is.

use std::collections::BTreeMap;
use trunkline_protocols::events::client_info::ClientInfo;

/// Pending requests that get an audit advisory when they are answered.
#[derive(Debug, Default)]
pub(super) struct Audits {
    /// Keyed by ticket number, so the first entry is the oldest.
    reported: BTreeMap<u64, Audited>,
    bytes: usize,
    /// The number of the last ticket.
    last: u64,
}

#[derive(Debug)]
pub(super) struct Audited {
    pub(super) subject: String,
    pub(super) request: String,
    pub(super) client: ClientInfo,
}

/// Maximum memory for pending requests. Beyond it, the oldest ones get no audit advisory.
const BYTES_MAX: usize = 8 << 20;

/// Memory overhead of a request, excluding its content.
const REQUEST_BYTES: usize = 1000;

/// The prefix of a ticket. It is followed by the ticket's number and the reply subject. Subjects
/// cannot contain spaces, and this prefix does, so no client can forge a ticket.
pub(super) const TICKET: &[u8] = b"audit ";
/// Number of digits in a ticket's number.
pub(super) const DIGITS: usize = 20;

impl Audited {
    fn bytes(&self) -> usize {
        REQUEST_BYTES + self.subject.len() + self.request.len()
    }
}

impl Audits {
    /// Whether any ticket has been issued.
    pub(super) fn have_begun(&self) -> bool {
        self.last > 0
    }

    /// Whether no audited request is pending.
    pub(super) fn are_answered(&self) -> bool {
        self.reported.is_empty()
    }

    /// Records a request, and returns a ticket that contains `reply`.
    pub(super) fn add(&mut self, audited: Audited, reply: &[u8]) -> Vec<u8> {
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

    pub(super) fn take(&mut self, number: &[u8]) -> Option<Audited> {
        let number = std::str::from_utf8(number).ok()?.parse().ok()?;
        let audited = self.reported.remove(&number)?;
        self.bytes -= audited.bytes();
        Some(audited)
    }
}

/// Whether `subject` is a ticket rather than a plain reply subject.
pub(super) fn is_ticket(to: &[u8]) -> bool {
    to.starts_with(TICKET) && to.len() >= TICKET.len() + DIGITS
}

/// Extracts the client's reply subject from a ticket. Returns any other subject unchanged.
pub(super) fn reply_in(to: &[u8]) -> &[u8] {
    if is_ticket(to) {
        &to[TICKET.len() + DIGITS..]
    } else {
        to
    }
}
