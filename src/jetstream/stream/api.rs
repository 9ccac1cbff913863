//! Dispatches each API request to the part of the stream that handles it. *Control path, except for
//! direct gets.*

use super::consumer_api::ConsumerRequests;
use super::jobs::Job;
use super::readers::{Digest, DirectGet, MessageGet, StreamInfoJob, stream_info};
use super::request::{NO_RESPONDERS, TOO_MANY_REQUESTS, error_response, parse_direct_get};
use super::retention::{DeleteJob, DryRun, new_purge_job};
use super::saved::{consumer_definition, consumers_after, parse_progress};
use super::sourcing::reject_serving_mirror;
use super::{Request, Stream};
use crate::admission::Origin;
use crate::api::{
    Call, ConsumerInfo, DryRunRequest, InfoRequest, Kind, StreamInfo, reject_dry_run,
};
use crate::config::filling;
use crate::consumer::{Consumer, Interest, Moment};
use crate::errors::{self, ApiError};
use crate::json;

/// Maximum number of unfinished dry runs of a stream. Each may keep a count for every subject.
const DRY_RUNS_MAX: usize = 4;

impl Stream {
    /// Handles a request. The response may only be ready after further calls to [`Stream::run`].
    pub fn handle_request(
        &mut self,
        request: &Request<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) {
        self.core.time = time;
        let rule = request.call.rule();
        if !rule.admits(Origin::SameAccount, request.reply) {
            return;
        }

        if !request.call.is_served_by_asset() {
            self.core.log.confirm_leadership();
        } else if self.core.is_filling {
            return self
                .core
                .respond_informational(request.reply, NO_RESPONDERS, b"");
        }

        if let Err(error) = self.start_request(request, interest) {
            self.core.reject(request.reply, error, |error| {
                error_response(&request.call, error)
            });
        }
    }

    /// Serves a request, or starts the job that will. The caller responds with any error.
    #[inline]
    fn start_request(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<(), ApiError> {
        let kind = request.call.kind;
        if !request.headers.is_empty() {
            reject_dry_run(kind, request.headers)?;
        }
        if self.core.has_consistent_reads
            && matches!(kind, Kind::ConsumerCreate | Kind::ConsumerReset)
            && let Some(error) = reject_serving_mirror(request.headers)
        {
            return Err(error);
        }

        // Direct gets are rejected with a status instead of an error.
        let request_bytes = request.reply.len() + request.body.len();
        let is_too_busy = self.core.is_too_busy_for(self.jobs.len(), request_bytes);
        if matches!(kind, Kind::DirectGet | Kind::DirectGetLast) {
            self.handle_direct_get(request, is_too_busy);
            return Ok(());
        }
        if kind == Kind::Fill && json::is_empty(request.body) {
            return self.transfers().start_fill(request);
        }

        if self.core.is_filling && !is_inspection(kind, &self.core.config.name) {
            return Err(filling::not_open_error());
        }
        if is_too_busy && self.may_need_job(request)
            || saves_state(kind) && self.core.is_disk_behind(false)
        {
            return Err(errors::STREAM_TOO_MANY_REQUESTS);
        }

        let job = match kind {
            Kind::StreamInfo => return self.start_info(request),
            Kind::Republish => return self.start_republish(request),
            Kind::Backup => {
                self.save_pending_state();
                return self.transfers().start_backup(request);
            }
            Kind::Fill => Job::Digest(Box::new(Digest::new(request, &self.core.server)?)),
            Kind::StreamPurge => Job::Purge(Box::new(new_purge_job(&mut self.core, request)?)),
            Kind::MessageGet => Job::Get(Box::new(MessageGet::new(request, &self.core.server)?)),
            Kind::MessageDelete => Job::Delete(Box::new(DeleteJob::new(&self.core, request)?)),
            // Only consumer requests remain, because the catalog handles all other kinds before
            // they reach the stream.
            _ => match self.consumer_requests().handle(request, interest)? {
                Some(job) => Job::Consumer(job),
                None => return Ok(()),
            },
        };
        self.start_job(job);
        Ok(())
    }

    fn consumer_requests(&mut self) -> ConsumerRequests<'_> {
        ConsumerRequests::new(&mut self.core, &mut self.definition_watch)
    }

    /// Responds to the request that created or updated the stream. `is_change` says whether the
    /// request had an effect.
    pub fn respond_to_change(
        &mut self,
        call: &Call<'_>,
        reply: &[u8],
        is_change: bool,
        time: Moment,
    ) {
        self.core.time = time;
        let options = InfoRequest::default();
        let mut job = StreamInfoJob::new(reply, call.kind, call.response_type, &options);
        job.did_create = is_change && call.kind == Kind::StreamCreate;
        self.start_info_response(job);
    }

    fn start_info(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let options: InfoRequest = request.optional_body(&self.core.server)?;
        if let Some(change) = options.dry_run {
            return self.start_dry_run(*change, request.reply);
        }

        let call = &request.call;
        let job = StreamInfoJob::new(request.reply, call.kind, call.response_type, &options);
        // With `durability: written`, this lets a client wait until its messages are fsynced.
        self.core.log.require_sync();
        self.start_info_response(job);
        Ok(())
    }

    fn start_dry_run(&mut self, change: DryRunRequest, reply: &[u8]) -> Result<(), ApiError> {
        if self.jobs.dry_run_count() >= DRY_RUNS_MAX {
            return Err(errors::STREAM_TOO_MANY_REQUESTS);
        }

        let job = DryRun::new(&mut self.consumer_requests(), change, reply)?;
        self.start_job(Job::DryRun(Box::new(job)));
        Ok(())
    }

    fn handle_direct_get(&mut self, request: &Request<'_>, is_too_busy: bool) {
        if is_too_busy {
            return self
                .core
                .respond_informational(request.reply, TOO_MANY_REQUESTS, b"");
        }

        match parse_direct_get(request) {
            Ok(get_request) => {
                let get = DirectGet::new(request.reply, &get_request, &self.core.log);
                self.start_job(Job::DirectGet(Box::new(get)));
            }
            Err(status) => {
                let headers = format!("NATS/1.0 {status}\r\n\r\n");
                self.core
                    .respond_informational(request.reply, headers.as_bytes(), b"");
            }
        }
    }

    /// Whether a request may have to be queued as a job.
    fn may_need_job(&self, request: &Request<'_>) -> bool {
        match request.call.kind {
            Kind::StreamInfo => json::has_options(request.body),
            Kind::StreamPurge | Kind::MessageGet | Kind::MessageDelete | Kind::Fill => true,
            Kind::ConsumerCreate | Kind::DurableCreate | Kind::ConsumerReset => true,
            Kind::ConsumerInfo => {
                let consumer = self.core.consumers.get(request.call.consumer);
                consumer.is_some_and(|consumer| !consumer.is_prepared())
            }
            Kind::ConsumerList => !self.core.consumers.iter().all(Consumer::is_prepared),
            _ => false,
        }
    }

    /// Returns the stream's info, as used in lists.
    pub fn info(&self, now: u64) -> StreamInfo {
        stream_info(&self.core, self.sourcing.as_deref(), now)
    }

    /// Returns the number of consumers, including those that another replica runs.
    pub fn consumer_count(&self) -> usize {
        self.core.consumer_count()
    }

    /// Returns how many consumers count towards each tier (the account's limits for one replica
    /// count) below the stream's own, starting with one replica.
    pub(crate) fn consumers_in_lower_tiers(&self) -> [u32; 4] {
        self.core.consumers_in_lower_tiers()
    }

    /// Returns a consumer's info, as used in lists. It takes `time` because it is called while the
    /// stream is not running, when the stream's own time may be stale.
    pub fn consumer_info_at(&self, name: &str, time: Moment) -> Option<ConsumerInfo> {
        self.core.consumer_info_at(name, time)
    }

    /// Returns the names of up to `max` consumers after `after`, including those that another
    /// replica runs.
    pub fn saved_consumers(&self, after: &str, max: usize) -> Vec<&str> {
        consumers_after(self.core.log.states(), after, max)
    }

    /// On a follower, returns the info of up to `max` consumers after `after`, built from their
    /// saved states.
    pub fn saved_consumers_after(
        &self,
        after: &str,
        max: usize,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        self.saved_consumers(after, max)
            .into_iter()
            .filter_map(|name| self.saved_consumer_info(name, time))
            .collect()
    }

    /// Returns `None` if one of the consumer's states is unreadable.
    fn saved_consumer_info(&self, name: &str, time: Moment) -> Option<ConsumerInfo> {
        let log = &self.core.log;
        let parent = self.core.parent();
        let definition = consumer_definition(log.states(), name)?;
        let mut consumer = match log.states().get(name.as_bytes()) {
            Some(saved) => {
                let progress = parse_progress(saved)?;
                Consumer::from_saved(name, definition.config, &parent, &progress, log, time)
            }
            None => Consumer::new(name, definition.config, &parent, log, time),
        };

        // Count the consumer's remaining messages for a single slice (a bounded amount of work),
        // which is enough for most consumers.
        consumer.prepare(log);

        let mut info = consumer.info(definition.created, time);
        let cluster = self.core.cluster.as_ref();
        info.cluster = cluster.map(|cluster| cluster.for_consumer(name));
        info.ledger = None;
        Some(info)
    }
}

/// Whether a request only inspects the stream or its consumers, without reading messages.
fn is_inspection(kind: Kind, stream_name: &str) -> bool {
    use Kind::{ConsumerInfo, ConsumerList, ConsumerNames, Fill, MessageGet, StreamInfo};
    match kind {
        StreamInfo | ConsumerInfo | ConsumerList | ConsumerNames | Fill => true,
        MessageGet => stream_name == filling::RECORD_NAME,
        _ => false,
    }
}

/// Whether a request writes a consumer's full state to the log, which may be large.
fn saves_state(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::ConsumerCreate
            | Kind::DurableCreate
            | Kind::ConsumerPause
            | Kind::ConsumerReset
            | Kind::Backup
    )
}
