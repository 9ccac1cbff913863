//! An ordered log of the stream requests sent on one link (route connection) and of the responses
//! received. *Hot path: [`RequestLog::push`],* which only copies a subject, and of a publish with
//! headers also those. Requests are matched with responses only when the other server is lost.
//!
//! Invariant: the oldest entries are evicted first, and a response follows its request. So a
//! request never outlives its response in the log.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::marks::NameHash;

/// How long entries are kept. A leader gives up on pending responses within this time, so older
/// requests have already received their responses.
pub(super) const RETENTION: Duration = Duration::from_secs(35);
/// Longer reply subjects are not logged.
pub(super) const SUBJECT_BYTES_MAX: usize = 1 << 10;
/// A publish that needs a larger entry is logged without its subject and headers.
const ENTRY_BYTES_MAX: usize = 4 << 10;
/// The length of the three numbers that start an [`Event::PublishWithHeaders`].
const PUBLISH_HEAD_BYTES: usize = 6;
const PAGE_BYTES: usize = 16 << 10;
pub(super) const PAGE_ENTRIES: usize = 512;

/// The kinds of request that streams accept from routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Publish,
    Ack,
    DirectGet,
}

/// A request to which no stream will respond.
#[derive(Debug, PartialEq, Eq)]
pub struct LostRequest {
    pub account: AccountId,
    pub reply: Box<[u8]>,
    pub kind: RequestKind,
    /// Set for a publish with headers.
    pub publish: Option<LostPublish>,
}

/// The parts of a lost publish by which a stream can determine whether it has the message.
#[derive(Debug, PartialEq, Eq)]
pub struct LostPublish {
    pub subject: Box<[u8]>,
    pub headers: Box<[u8]>,
    /// The publish was sent within a second after this time.
    pub sent_at: MonoTime,
    /// The server that the publish was sent to, if the link has closed. `None` if the link is still
    /// open, so that the publish may yet arrive.
    pub closed_server: Option<NameHash>,
}

/// One request, or a number of responses to one subject.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Request(RequestKind),
    /// Its bytes are the lengths of the reply subject and of the subject, the low 16 bits of the
    /// time in seconds, and then the reply subject, the subject and the headers.
    PublishWithHeaders,
    Responses(u16),
}

#[derive(Debug, Default)]
pub(super) struct RequestLog(VecDeque<Page>);

#[derive(Debug)]
struct Page {
    entries: Vec<PageEntry>,
    /// The bytes of all entries, concatenated.
    subjects: Vec<u8>,
    written_at: MonoTime,
}

#[derive(Clone, Copy, Debug)]
struct PageEntry {
    account: AccountId,
    /// The number of bytes in [`Page::subjects`].
    len: u16,
    event: Event,
}

/// Matches a log's responses with its requests, from the newest entry to the oldest.
#[derive(Debug, Default)]
pub(super) struct Matcher {
    request_log: RequestLog,
    closed_server: Option<NameHash>,
    /// Counts of the responses whose requests have not been reached yet.
    unmatched_responses: BTreeMap<(AccountId, Box<[u8]>), usize>,
    /// The requests found to be lost, newest first.
    lost: Vec<LostRequest>,
}

impl RequestLog {
    /// Appends an entry. Evicts the oldest page if there are already `pages_max`.
    #[inline]
    pub(super) fn push(
        &mut self,
        account: AccountId,
        subject: &[u8],
        event: Event,
        pages_max: usize,
        now: MonoTime,
    ) {
        if subject.len() <= SUBJECT_BYTES_MAX {
            self.push_parts(account, [subject], event, pages_max, now);
        }
    }

    /// Appends the entry of a publish that has headers. They are not parsed unless it is lost.
    pub(super) fn push_with_headers(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        pages_max: usize,
        now: MonoTime,
    ) {
        let reply = message.reply();
        let subject = message.subject;
        let headers = message.headers();
        let len = PUBLISH_HEAD_BYTES + reply.len() + subject.len() + headers.len();
        if len > ENTRY_BYTES_MAX || reply.len() > SUBJECT_BYTES_MAX {
            let event = Event::Request(RequestKind::Publish);
            return self.push(account, reply, event, pages_max, now);
        }

        let numbers = [
            short_len(reply.len()).to_le_bytes(),
            short_len(subject.len()).to_le_bytes(),
            wrapping_seconds(now).to_le_bytes(),
        ];
        let parts = [numbers.as_flattened(), reply, subject, headers];
        self.push_parts(account, parts, Event::PublishWithHeaders, pages_max, now);
    }

    #[inline(always)]
    fn push_parts<const PARTS: usize>(
        &mut self,
        account: AccountId,
        parts: [&[u8]; PARTS],
        event: Event,
        pages_max: usize,
        now: MonoTime,
    ) {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let has_capacity = |page: &Page| {
            page.entries.len() < PAGE_ENTRIES && page.subjects.len() + len <= PAGE_BYTES
        };
        if !self.0.back().is_some_and(has_capacity) {
            self.start_page(pages_max, now);
        }

        let page = self
            .0
            .back_mut()
            .expect("a page was just started if none had capacity");
        page.entries.push(PageEntry {
            account,
            len: short_len(len),
            event,
        });
        for part in parts {
            page.subjects.extend_from_slice(part);
        }
        page.written_at = now;
    }

    #[cold]
    fn start_page(&mut self, pages_max: usize, now: MonoTime) {
        let mut spare = None;
        while self.0.len() >= pages_max || self.0.front().is_some_and(|page| page.is_expired(now)) {
            spare = self.0.pop_front();
        }

        let mut page = spare.unwrap_or_else(|| Page {
            entries: Vec::with_capacity(PAGE_ENTRIES),
            subjects: Vec::with_capacity(PAGE_BYTES),
            written_at: now,
        });
        page.entries.clear();
        page.subjects.clear();
        self.0.push_back(page);
    }
}

#[inline]
fn short_len(len: usize) -> u16 {
    u16::try_from(len).expect("an entry is smaller than a page")
}

/// The low 16 bits of a time in seconds. They cover 18 hours, which no entry outlives.
#[inline]
fn wrapping_seconds(time: MonoTime) -> u16 {
    let [low, high, ..] = time.since(MonoTime::ZERO).as_secs().to_le_bytes();
    u16::from_le_bytes([low, high])
}

/// Reads an [`Event::PublishWithHeaders`], and returns its reply subject and its other parts.
fn read_publish(
    bytes: &[u8],
    closed_server: Option<NameHash>,
    now: MonoTime,
) -> (&[u8], LostPublish) {
    let (head, rest) = bytes.split_at(PUBLISH_HEAD_BYTES);
    let number = |index: usize| u16::from_le_bytes([head[2 * index], head[2 * index + 1]]);
    let (reply, rest) = rest.split_at(usize::from(number(0)));
    let (subject, headers) = rest.split_at(usize::from(number(1)));

    let age_seconds = u64::from(wrapping_seconds(now).wrapping_sub(number(2)));
    let sent_seconds = now.since(MonoTime::ZERO).as_secs() - age_seconds;
    let publish = LostPublish {
        subject: subject.into(),
        headers: headers.into(),
        sent_at: MonoTime::from_duration(Duration::from_secs(sent_seconds)),
        closed_server,
    };
    (reply, publish)
}

impl Page {
    fn is_expired(&self, now: MonoTime) -> bool {
        self.written_at.after(RETENTION) <= now
    }
}

impl Matcher {
    pub(super) fn new(request_log: RequestLog, closed_server: Option<NameHash>) -> Matcher {
        Matcher {
            request_log,
            closed_server,
            ..Matcher::default()
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.request_log.0.is_empty() && self.lost.is_empty()
    }

    /// Matches one page, and returns nothing. Once all pages are done, each call returns up to
    /// `max` lost requests, oldest first.
    pub(super) fn step(&mut self, max: usize, now: MonoTime) -> Vec<LostRequest> {
        let Some(page) = self.request_log.0.pop_back_if(|page| !page.is_expired(now)) else {
            self.request_log = RequestLog::default();
            let oldest = self.lost.drain(self.lost.len().saturating_sub(max)..);
            return oldest.rev().collect();
        };

        let mut rest = &page.subjects[..];
        for entry in page.entries.iter().rev() {
            let account = entry.account;
            let bytes;
            (rest, bytes) = rest.split_at(rest.len() - usize::from(entry.len));
            let (reply, kind, publish) = match entry.event {
                Event::Responses(count) => {
                    let unmatched = self.unmatched_responses.entry((account, bytes.into()));
                    *unmatched.or_default() += usize::from(count);
                    continue;
                }
                Event::Request(kind) => (bytes, kind, None),
                Event::PublishWithHeaders => {
                    let (reply, publish) = read_publish(bytes, self.closed_server, now);
                    (reply, RequestKind::Publish, Some(publish))
                }
            };

            let key = (account, Box::from(reply));
            match self.unmatched_responses.remove(&key).unwrap_or(0) {
                0 => self.lost.push(LostRequest {
                    account,
                    reply: key.1,
                    kind,
                    publish,
                }),
                1 => {}
                unmatched => {
                    self.unmatched_responses.insert(key, unmatched - 1);
                }
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::rng::Rng;

    const ASKED: Event = Event::Request(RequestKind::Publish);

    fn push(request_log: &mut RequestLog, subject: &str, event: Event, pages_max: usize) {
        request_log.push(
            AccountId::GLOBAL,
            subject.as_bytes(),
            event,
            pages_max,
            MonoTime::ZERO,
        );
    }

    fn lost(request_log: RequestLog, now: MonoTime) -> Vec<String> {
        let mut matching = Matcher::new(request_log, None);
        let mut all = Vec::new();
        while !matching.is_done() {
            all.extend(matching.step(7, now));
        }
        let text = |entry: &LostRequest| String::from_utf8_lossy(&entry.reply).into_owned();
        all.iter().map(text).collect()
    }

    #[test]
    fn a_reply_subject_that_is_used_again_gets_one_error_for_each_missing_answer() {
        let mut request_log = RequestLog::default();
        push(&mut request_log, "same", Event::Responses(9), 4);
        (0..5).for_each(|_| push(&mut request_log, "same", ASKED, 4));
        push(&mut request_log, "same", Event::Responses(3), 4);
        push(&mut request_log, "other", Event::Responses(1), 4);
        assert_eq!(lost(request_log, MonoTime::ZERO), ["same", "same"]);
    }

    #[test]
    fn old_requests_are_forgotten() {
        let mut request_log = RequestLog::default();
        push(&mut request_log, "old", ASKED, 4);
        assert!(lost(request_log, MonoTime::ZERO.after(RETENTION)).is_empty());
    }

    #[test]
    fn the_newest_open_requests_are_lost_and_no_answered_one() {
        for (seed, pages_max) in (0..12).zip([1, 3, 100].into_iter().cycle()) {
            let mut rng = Rng::from_seed(seed);
            let mut request_log = RequestLog::default();
            let mut open = Vec::new();
            for number in 0..5000 {
                open.push(format!("_INBOX.{number:0>40}"));
                push(&mut request_log, &open[open.len() - 1], ASKED, pages_max);
                if rng.below(10) > 0 {
                    let answered = open.remove(rng.below(u32::MAX) as usize % open.len());
                    push(&mut request_log, &answered, Event::Responses(1), pages_max);
                }
                assert!(request_log.0.len() <= pages_max);
            }
            let lost = lost(request_log, MonoTime::ZERO);
            assert!(open.ends_with(&lost));
            assert!(pages_max < 100 || lost == open);
        }
    }
}
