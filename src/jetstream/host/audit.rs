//! Reports requests to the API, with the client and the answer, to clients that listen. *Control
//! path.*
//!
//! An answer may take a while: it waits for the disk, or for long work. Until then, a ticket stands
//! in place of the reply subject, and the host recognises the answer by it. The ticket has the
//! reply subject in it, so an answer is never lost, even if its report is.

use std::collections::BTreeMap;
use trunkline_protocols::events::client_info::ClientInfo;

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
pub(super) struct Audited {
    pub(super) subject: String,
    pub(super) request: String,
    pub(super) client: ClientInfo,
}

/// Requests that wait take this memory at most. Beyond it, the oldest ones are not reported.
const BYTES_MAX: usize = 8 << 20;

/// What a request costs beside its content.
const REQUEST_BYTES: usize = 1000;

/// The beginning of a ticket. Its number follows, then the reply subject. Subjects have no blanks,
/// so no client can forge a ticket.
pub(super) const TICKET: &[u8] = b"audit ";
/// Digits of the number.
pub(super) const DIGITS: usize = 20;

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

/// Whether an answer is for a request that may be reported.
pub(super) fn is_ticket(to: &[u8]) -> bool {
    to.starts_with(TICKET) && to.len() >= TICKET.len() + DIGITS
}

/// The client's own reply subject in a ticket, or any other subject as it is.
pub(super) fn reply_in(to: &[u8]) -> &[u8] {
    if is_ticket(to) {
        &to[TICKET.len() + DIGITS..]
    } else {
        to
    }
}
