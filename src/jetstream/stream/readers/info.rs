//! Builds a stream's info for API responses.

use super::get::filter;
use crate::api::{
    self, Cluster, Info, InfoRequest, Kind, Page, StreamInfo, StreamState, StreamStatus,
};
use crate::config::add_server_info;
use crate::config::extensions::STREAM_EXTENSIONS;
use crate::errors::STREAM_INFO_MAX_SUBJECTS;
use crate::json::Time;
use crate::stream::SliceStatus;
use crate::stream::core::Core;
use crate::stream::scan::{SubjectWalk, WalkStep};
use crate::stream::sourcing::{Sourcing, origins_info};
use std::collections::BTreeMap;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_log::{Filter, SearchResult, Sequence};

/// The response to a request that created, updated or queried the stream.
#[derive(Debug)]
pub(in crate::stream) struct StreamInfoJob {
    reply: Box<[u8]>,
    kind: Kind,
    response_type: &'static str,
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
    deleted_cursor: Option<Sequence>,
    deleted: Vec<Sequence>,
}

/// Limits on the number and the total length of subjects in one response. nats-server limits only
/// their number.
const SUBJECTS_PAGE_SIZE: usize = 100_000;
const MAX_PAGE_BYTES: usize = 8 << 20;
/// Maximum number of subjects counted for a response. nats-server has no limit.
const SUBJECTS_MAX: usize = 1 << 20;
/// Maximum number of deleted sequences in a response. nats-server has no limit.
const DELETED_MAX: usize = 1 << 20;
/// The number of subjects or messages examined in one slice (a bounded amount of work).
const ITEMS_PER_SLICE: usize = 1024;

impl StreamInfoJob {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn abort(&self, core: &mut Core) {
        core.abort_query(&self.reply, self.response_type);
    }

    pub(in crate::stream) fn new(
        reply: &[u8],
        kind: Kind,
        response_type: &'static str,
        request: &InfoRequest,
    ) -> StreamInfoJob {
        let filter = match &*request.subjects_filter {
            "" => None,
            subjects => filter(subjects),
        };
        StreamInfoJob {
            reply: reply.into(),
            kind,
            response_type,
            did_create: false,
            wants_status: request.trunkline,
            offset: usize::try_from(request.offset).unwrap_or(0),
            walk: filter.map(SubjectWalk::new),
            total: 0,
            subjects: BTreeMap::new(),
            skipped: 0,
            page: Vec::new(),
            page_bytes: 0,
            deleted_cursor: request.deleted_details.then_some(0),
            deleted: Vec::new(),
        }
    }

    /// Whether the response includes a list, which may use much memory while it is built.
    pub(in crate::stream) fn has_list(&self) -> bool {
        self.walk.is_some() || self.deleted_cursor.is_some()
    }

    /// Does one slice of work. `is_applying_config` says whether a job is still enforcing a new
    /// configuration.
    pub(in crate::stream) fn run(
        &mut self,
        core: &mut Core,
        sourcing: Option<&Sourcing>,
        is_applying_config: impl FnOnce(&Core) -> bool,
    ) -> SliceStatus {
        let may_wait = self.kind != Kind::StreamInfo && !core.log.files().has_failed_reads();
        if may_wait && is_applying_config(core) {
            return SliceStatus::More;
        }
        if !self.list_deleted(core) || !self.count_subjects(core) || !self.fill_page() {
            return SliceStatus::More;
        }

        if self.kind == Kind::StreamInfo {
            let info = if self.total > SUBJECTS_MAX {
                Err(STREAM_INFO_MAX_SUBJECTS)
            } else {
                Ok(self.paged_info(core, sourcing))
            };
            let payload = api::serialize_response(self.response_type, info);
            core.respond_informational(&self.reply, b"", &payload);
        } else {
            let mut info = self.full_info(core, sourcing);
            if self.kind != Kind::StreamUpdate {
                info.domain.clear();
            }
            info.did_create = self.did_create;
            let payload = api::serialize_response(self.response_type, Ok(Some(info)));
            core.respond(&self.reply, b"", &payload);
        }
        SliceStatus::Idle
    }

    /// Returns the stream's info, including the parts that lists omit.
    fn full_info(&self, core: &Core, sourcing: Option<&Sourcing>) -> StreamInfo {
        let mut info = stream_info(core, sourcing, core.time.wall);
        add_server_info(&mut info.config.metadata, &core.server.version);

        if self.wants_status {
            info.status = Some(Box::new(StreamStatus {
                durability: info.durability,
                consistent_reads: core.has_consistent_reads,
                archived: info.archived,
                warning: STREAM_EXTENSIONS.warning_sentence(&info.config.metadata),
            }));
        }
        info.for_client()
    }

    fn paged_info(&mut self, core: &Core, sourcing: Option<&Sourcing>) -> Info {
        let mut info = self.full_info(core, sourcing);
        let cluster = info.cluster.get_or_insert_with(|| Cluster {
            leader: core.server.name.clone(),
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
        let page = page.truncate(info.state.subjects.len());
        Info {
            page: if total > 0 { page } else { Page::default() },
            info: Some(info),
        }
    }

    /// Does one slice of listing the deleted sequences. Returns whether the list is complete.
    fn list_deleted(&mut self, core: &Core) -> bool {
        let Some(mut from) = self.deleted_cursor else {
            return true;
        };

        let state = core.state();
        from = from.max(state.first);
        for _ in 0..ITEMS_PER_SLICE {
            let is_complete = self.deleted.len() as u64 >= state.deleted();
            // The count alone cannot end the search: a message removed behind the cursor leaves a
            // gap that is never found. So also stop at the end of the stream.
            if is_complete || from > state.last || self.deleted.len() >= DELETED_MAX {
                self.deleted_cursor = None;
                return true;
            }

            let next = match core.log.next(from, &Filter::all()) {
                SearchResult::Message(next) => next,
                SearchResult::More(_) => break,
                SearchResult::End => state.last + 1,
            };
            let remaining = DELETED_MAX - self.deleted.len();
            self.deleted.extend((from..next).take(remaining));
            from = next + 1;
        }
        self.deleted_cursor = Some(from);
        false
    }

    /// Does one slice of counting the messages per subject. Returns whether the count is complete.
    fn count_subjects(&mut self, core: &Core) -> bool {
        let Some(walk) = &mut self.walk else {
            return true;
        };

        let mut name = Vec::new();
        let slice_end = core.log.slice_end();
        while !core.log.meter.has_reached(slice_end) {
            let (id, state) = match walk.step(&core.log) {
                WalkStep::At(id, state) if self.total <= SUBJECTS_MAX => (id, state),
                WalkStep::At(..) | WalkStep::End => return true,
                WalkStep::Searching => continue,
            };
            walk.advance();

            core.log.subject_name(id, &mut name);
            core.log.meter.count(cost::LOOKUP + name.len());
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
        for _ in 0..ITEMS_PER_SLICE {
            let Some((name, count)) = self.subjects.pop_first() else {
                return true;
            };
            if self.skipped < self.offset {
                self.skipped += 1;
            } else if self.page_bytes < MAX_PAGE_BYTES {
                self.page_bytes += name.len();
                self.page.push((name, count));
            }
        }
        false
    }
}

/// Returns the stream's info, as used in lists.
pub(in crate::stream) fn stream_info(
    core: &Core,
    sourcing: Option<&Sourcing>,
    now: u64,
) -> StreamInfo {
    let (mirror, sources) = origins_info(core, sourcing, now);
    let losses = core.losses();
    let archived = core.log.tap().and_then(|tap| tap.archived);

    StreamInfo {
        mirror,
        sources,
        alternates: Vec::new(),
        config: core.config.clone(),
        created: core.created,
        state: StreamState {
            lost: core.loss_summary(&losses, now),
            losses,
            ..StreamState::new(&core.state(), core.consumer_count())
        },
        domain: core.server.domain.clone(),
        cluster: core.cluster.as_deref().cloned(),
        time: Time::since_epoch(now),
        did_create: false,
        status: None,
        ledger: core.ledger_snapshot(),
        durability: core.effective_durability(),
        archived: core.config.archived_period(archived, now),
    }
}
