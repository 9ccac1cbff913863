//! Builds a stream's info for API responses.

use super::get::filter;
use crate::api::{
    self, Cluster, Info, InfoRequest, Kind, Page, StreamInfo, StreamState, StreamStatus,
};
use crate::config::extensions::OF_STREAMS;
use crate::config::{add_server, show_consistent_reads};
use crate::errors::STREAM_INFO_MAX_SUBJECTS;
use crate::json::Time;
use crate::stream::Rest;
use crate::stream::core::Core;
use crate::stream::scan::{SubjectWalk, Walked};
use crate::stream::sourcing::{Sourcing, origins_info};
use std::collections::BTreeMap;
use std::fmt::Debug;
use trunkline_base::budget::price;
use trunkline_log::{Filter, Found, Sequence};

/// The response to a request that created, updated or queried the stream.
#[derive(Debug)]
pub(in crate::stream) struct Show {
    to: Box<[u8]>,
    kind: Kind,
    answer: &'static str,
    pub(in crate::stream) did_create: bool,
    wants_status: bool,
    offset: usize,
    /// The walk over the subjects to count.
    walk: Option<SubjectWalk>,
    /// The number of matching subjects found so far.
    total: usize,
    /// The first matching subjects in name order, with their message counts. At most `offset` plus
    /// one page of them are kept.
    subjects: BTreeMap<String, u64>,
    /// How many of `subjects` have been skipped for the offset.
    skipped: usize,
    page: Vec<(String, u64)>,
    page_bytes: usize,
    /// The sequence at which the search for deleted sequences continues.
    gaps_from: Option<Sequence>,
    deleted: Vec<Sequence>,
}

/// Limits on the number and the total length of subjects in one response. nats-server limits only
/// their number.
const SUBJECTS_PAGE_SIZE: usize = 100_000;
const SHOWN_BYTES_MAX: usize = 8 << 20;
/// Maximum number of subjects counted for a response. nats-server has no limit.
const SUBJECTS_MAX: usize = 1 << 20;
/// Maximum number of deleted sequences in a response. nats-server has no limit.
const DELETED_MAX: usize = 1 << 20;
/// The number of subjects or messages examined in one slice (a bounded amount of work).
const STEPS: usize = 1024;

impl Show {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn give_up(&self, core: &mut Core) {
        // `false`: the client gets the error for a request that changes nothing.
        core.give_up(&self.to, self.answer, false);
    }

    pub(in crate::stream) fn new(
        to: &[u8],
        kind: Kind,
        answer: &'static str,
        request: &InfoRequest,
    ) -> Show {
        let subjects = &request.subjects_filter;
        let filter = (!subjects.is_empty()).then(|| filter(subjects)).flatten();
        Show {
            to: to.into(),
            kind,
            answer,
            did_create: false,
            wants_status: request.trunkline,
            offset: usize::try_from(request.offset).unwrap_or(0),
            walk: filter.map(SubjectWalk::new),
            total: 0,
            subjects: BTreeMap::new(),
            skipped: 0,
            page: Vec::new(),
            page_bytes: 0,
            gaps_from: request.deleted_details.then_some(0),
            deleted: Vec::new(),
        }
    }

    /// Whether the response includes a list, which may use much memory while it is built.
    pub(in crate::stream) fn has_list(&self) -> bool {
        self.walk.is_some() || self.gaps_from.is_some()
    }

    /// Does one slice of work. `is_applying_config` says whether a job is still enforcing a new
    /// configuration.
    pub(in crate::stream) fn run(
        &mut self,
        stream: &mut Core,
        sourcing: Option<&Sourcing>,
        has_change: impl FnOnce(&Core) -> bool,
    ) -> Rest {
        let may_wait = self.kind != Kind::StreamInfo && !stream.log.files().has_failed_reads();
        if may_wait && has_change(stream) {
            return Rest::More;
        }
        if !self.list_deleted(stream) || !self.count_subjects(stream) || !self.fill_page() {
            return Rest::More;
        }
        let payload = match self.kind {
            Kind::StreamInfo => {
                let info = if self.total > SUBJECTS_MAX {
                    Err(STREAM_INFO_MAX_SUBJECTS)
                } else {
                    Ok(self.info(stream, sourcing))
                };
                api::answer(self.answer, info)
            }
            kind => {
                let mut info = self.whole_info(stream, sourcing);
                if kind != Kind::StreamUpdate {
                    info.domain.clear();
                }
                info.did_create = self.did_create;
                api::answer(self.answer, Ok(Some(info)))
            }
        };
        match self.kind {
            Kind::StreamInfo => stream.inform(&self.to, b"", &payload),
            _ => stream.answer(&self.to, b"", &payload),
        }
        Rest::Idle
    }

    /// Returns the stream's info, including the parts that lists omit.
    fn whole_info(&self, stream: &Core, sourcing: Option<&Sourcing>) -> StreamInfo {
        let now = stream.time.wall;
        let mut info = stream_info(stream, sourcing, now);
        let metadata = &mut info.config.metadata;
        let are_all_able = (stream.cluster.as_ref()).is_none_or(|it| it.earlier_release.is_none());
        let archived = stream.log.tap().and_then(|it| it.archived);
        let status = StreamStatus {
            durability: stream.durability_in_force(),
            consistent_reads: stream.has_consistent_reads && are_all_able,
            archived: stream.config.archived_period(archived, now),
            warning: OF_STREAMS.show_warning(metadata),
        };
        add_server(metadata, &stream.server.version);
        show_consistent_reads(metadata, status.consistent_reads);
        stream.show_durability(metadata);
        info.status = self.wants_status.then(|| Box::new(status));
        info.for_client(stream.server.is_strict)
    }

    fn info(&mut self, stream: &Core, sourcing: Option<&Sourcing>) -> Info {
        let mut info = self.whole_info(stream, sourcing);
        let cluster = info.cluster.get_or_insert_with(|| Cluster {
            leader: stream.server.name.clone(),
            ..Cluster::default()
        });
        info.alternates = std::mem::take(&mut cluster.alternates);
        info.state.deleted = std::mem::take(&mut self.deleted);
        info.state.subjects = std::mem::take(&mut self.page);
        let total = self.total;
        let page = Page {
            total,
            offset: self.offset,
            limit: SUBJECTS_PAGE_SIZE,
        };
        let page = page.cut_to(info.state.subjects.len());
        Info {
            page: if total > 0 { page } else { Page::default() },
            info: Some(info),
        }
    }

    /// Does one slice of listing the deleted sequences. Returns whether the list is complete.
    fn list_deleted(&mut self, stream: &Core) -> bool {
        let Some(mut from) = self.gaps_from else {
            return true;
        };
        let state = stream.state();
        from = from.max(state.first);
        for _ in 0..STEPS {
            let is_complete = self.deleted.len() as u64 >= state.deleted();
            // The count alone cannot end the search: a message removed behind the cursor leaves a
            // gap that is never found. So also stop at the end of the stream.
            if is_complete || from > state.last || self.deleted.len() >= DELETED_MAX {
                self.gaps_from = None;
                return true;
            }
            let next = match stream.log.next(from, &Filter::all()) {
                Found::Message(next) => next,
                Found::More(_) => break,
                Found::End => state.last + 1,
            };
            let room = DELETED_MAX - self.deleted.len();
            self.deleted.extend((from..next).take(room));
            from = next + 1;
        }
        self.gaps_from = Some(from);
        false
    }

    /// Does one slice of counting the messages per subject. Returns whether the count is complete.
    fn count_subjects(&mut self, stream: &Core) -> bool {
        let Some(walk) = &mut self.walk else {
            return true;
        };
        let mut name = Vec::new();
        let slice = stream.log.slice();
        while !stream.log.meter.has_reached(slice) {
            let (id, state) = match walk.step(&stream.log) {
                Walked::At(id, state) if self.total <= SUBJECTS_MAX => (id, state),
                Walked::At(..) | Walked::End => return true,
                Walked::Searching => continue,
            };
            walk.pass();
            stream.log.subject_name(id, &mut name);
            stream.log.meter.count(price::LOOK_UP + name.len());
            let name = String::from_utf8_lossy(&name).into_owned();
            self.total += usize::from(self.subjects.insert(name, state.count).is_none());
            if self.subjects.len() > self.offset.saturating_add(SUBJECTS_PAGE_SIZE) {
                self.subjects.pop_last();
            }
        }
        false
    }

    /// Does one slice of extracting the page from the counted subjects. Returns whether it is
    /// finished.
    fn fill_page(&mut self) -> bool {
        for _ in 0..STEPS {
            let Some((name, count)) = self.subjects.pop_first() else {
                return true;
            };
            if self.skipped < self.offset {
                self.skipped += 1;
            } else if self.page_bytes < SHOWN_BYTES_MAX {
                self.page_bytes += name.len();
                self.page.push((name, count));
            }
        }
        false
    }
}

/// Returns the stream's info, as used in lists.
pub(in crate::stream) fn stream_info(
    stream: &Core,
    sourcing: Option<&Sourcing>,
    now: u64,
) -> StreamInfo {
    let (mirror, sources) = origins_info(stream, sourcing, now);
    let losses = stream.losses();
    StreamInfo {
        mirror,
        sources,
        alternates: Vec::new(),
        config: stream
            .config
            .clone()
            .with_archived(stream.log.tap().and_then(|it| it.archived), now),
        created: stream.created,
        state: StreamState {
            lost: stream.lost(&losses, now),
            losses,
            ..StreamState::new(&stream.state(), stream.consumer_count())
        },
        domain: stream.server.domain.clone(),
        cluster: stream.cluster.as_deref().cloned(),
        time: Time::since_epoch(now),
        did_create: false,
        status: None,
        ledger: stream.ledger_snapshot(),
        durability: stream.durability_in_force(),
    }
}
