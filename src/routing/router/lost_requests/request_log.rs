//! An ordered log of the stream requests sent on one link (route connection) and of the responses
//! received. *Hot path: [`RequestLog::push`],* which only copies a subject. Requests are matched
//! with responses only when the other server is lost.
//!
//! Invariant: the oldest entries are evicted first, and a response follows its request. So a
//! request never outlives its response in the log.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;

/// How long entries are kept. A leader gives up on pending responses within this time, so older
/// requests have already received their responses.
pub(super) const RETENTION: Duration = Duration::from_secs(35);
/// Longer reply subjects are not logged.
pub(super) const SUBJECT_BYTES_MAX: usize = 1 << 10;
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
}

/// One request, or a number of responses to one subject.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Request(RequestKind),
    Responses(u16),
}

#[derive(Debug, Default)]
pub(super) struct RequestLog(VecDeque<Page>);

#[derive(Debug)]
struct Page {
    /// Each entry holds the account, the length of its subject, and the event. The subjects are
    /// concatenated in `subjects`.
    entries: Vec<(AccountId, u16, Event)>,
    subjects: Vec<u8>,
    written_at: MonoTime,
}

/// Matches a log's responses with its requests, from the newest entry to the oldest.
#[derive(Debug, Default)]
pub(super) struct Matcher {
    request_log: RequestLog,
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
        let len = u16::try_from(subject.len()).ok();
        let Some(len) = len.filter(|_| subject.len() <= SUBJECT_BYTES_MAX) else {
            return;
        };
        let has_capacity = |page: &Page| {
            page.entries.len() < PAGE_ENTRIES && page.subjects.len() + subject.len() <= PAGE_BYTES
        };
        if !self.0.back().is_some_and(has_capacity) {
            self.start_page(pages_max, now);
        }
        let page = self
            .0
            .back_mut()
            .expect("a page was just started if none had capacity");
        page.entries.push((account, len, event));
        page.subjects.extend_from_slice(subject);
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

impl Page {
    fn is_expired(&self, now: MonoTime) -> bool {
        self.written_at.after(RETENTION) <= now
    }
}

impl Matcher {
    pub(super) fn new(request_log: RequestLog) -> Matcher {
        Matcher {
            request_log,
            ..Matcher::default()
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.request_log.0.is_empty() && self.lost.is_empty()
    }

    /// Matches one page, and returns nothing. Once all pages are done, each call returns up to
    /// `max` lost requests, oldest first.
    pub(super) fn step(&mut self, max: usize, now: MonoTime) -> Vec<LostRequest> {
        let Some(page) = self
            .request_log
            .0
            .pop_back()
            .filter(|entry| !entry.is_expired(now))
        else {
            self.request_log = RequestLog::default();
            let oldest = self.lost.drain(self.lost.len().saturating_sub(max)..);
            return oldest.rev().collect();
        };
        let mut rest = &page.subjects[..];
        for &(account, len, event) in page.entries.iter().rev() {
            let subject;
            (rest, subject) = rest.split_at(rest.len() - usize::from(len));
            let key = (account, Box::from(subject));
            match (event, self.unmatched_responses.remove(&key).unwrap_or(0)) {
                (Event::Responses(count), unmatched) => {
                    self.unmatched_responses
                        .insert(key, unmatched + usize::from(count));
                }
                (Event::Request(kind), 0) => self.lost.push(LostRequest {
                    account,
                    reply: key.1,
                    kind,
                }),
                (Event::Request(_), 1) => {}
                (Event::Request(_), unmatched) => {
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
        let mut matching = Matcher::new(request_log);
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
