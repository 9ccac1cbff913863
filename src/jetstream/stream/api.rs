//! Dispatches each API request to the part of the stream that handles it. *Control path, except for
//! direct gets.*

use super::consumer_api::ConsumerRequests;
use super::jobs::Job;
use super::readers::Digest;
use super::readers::{DirectGet, MessageGet, StreamInfoJob, stream_info};
use super::request::{NO_RESPONDERS, TOO_MANY_REQUESTS, error_response, parse_direct_get};
use super::retention::{DeleteJob, DryRun, new_purge_job};
use super::saved::{Created, config_state_name, consumers_after, parse_progress, parse_state};
use super::sourcing::reject_serving_mirror;
use super::{Request, Stream};
use crate::admission::Origin;
use crate::api::{
    Call, ConsumerInfo, DryRunRequest, InfoRequest, Kind, StreamInfo, reject_dry_run,
};
use crate::config::filling;
use crate::consumer::config::ConsumerConfig;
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
        let kind = request.call.kind;
        let is_too_busy = self
            .core
            .is_too_busy_for(self.jobs.len(), request.reply.len() + request.body.len());
        if !request.call.is_served_by_asset() {
            self.core.log.confirm_leadership();
        } else if self.core.is_filling {
            return self
                .core
                .respond_informational(request.reply, NO_RESPONDERS, b"");
        }
        if !request.headers.is_empty()
            && let Err(error) = reject_dry_run(kind, request.headers)
        {
            return (self.core).reject(request.reply, error, |error| {
                error_response(&request.call, error)
            });
        }
        if self.core.has_consistent_reads
            && matches!(kind, Kind::ConsumerCreate | Kind::ConsumerReset)
            && let Some(error) = reject_serving_mirror(request.headers)
        {
            return (self.core).reject(request.reply, error, |error| {
                error_response(&request.call, error)
            });
        }
        let result = match kind {
            Kind::DirectGet | Kind::DirectGetLast if is_too_busy => {
                return self
                    .core
                    .respond_informational(request.reply, TOO_MANY_REQUESTS, b"");
            }
            Kind::DirectGet | Kind::DirectGetLast => return self.handle_direct_get(request),
            Kind::Fill if json::is_empty(request.body) => self.transfers().start_fill(request),
            _ if self.core.is_filling && !is_inspection(kind, &self.core.config.name) => {
                Err(filling::not_open_error())
            }
            _ if is_too_busy && self.may_need_job(request) => Err(errors::STREAM_TOO_MANY_REQUESTS),
            _ if saves_state(kind) && self.core.is_disk_behind(false) => {
                Err(errors::STREAM_TOO_MANY_REQUESTS)
            }
            Kind::StreamInfo => self.start_info(request),
            Kind::Fill => Digest::new(request, &self.core.server)
                .map(|job| self.start_job(Job::Digest(Box::new(job)))),
            Kind::StreamPurge => new_purge_job(&mut self.core, request)
                .map(|job| self.start_job(Job::Purge(Box::new(job)))),
            Kind::MessageGet => MessageGet::new(request, &self.core.server)
                .map(|job| self.start_job(Job::Get(Box::new(job)))),
            Kind::Backup => {
                self.save_pending_state();
                self.transfers().start_backup(request)
            }
            Kind::Republish => self.start_republish(request),
            Kind::MessageDelete => DeleteJob::new(&self.core, request)
                .map(|job| self.start_job(Job::Delete(Box::new(job)))),
            // Only consumer requests remain, because the catalog handles all other kinds before
            // they reach the stream.
            _ => {
                let mut requests =
                    ConsumerRequests::new(&mut self.core, &mut self.definition_watch);
                requests.handle(request, interest).map(|job| {
                    if let Some(job) = job {
                        self.start_job(Job::Consumer(job));
                    }
                })
            }
        };
        if let Err(error) = result {
            self.core.reject(request.reply, error, |error| {
                error_response(&request.call, error)
            });
        }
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
        let mut job = StreamInfoJob::new(
            reply,
            call.kind,
            call.response_type,
            &InfoRequest::default(),
        );
        job.did_create = is_change && call.kind == Kind::StreamCreate;
        self.start_info_response(job);
    }

    fn start_info(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let options: InfoRequest = request.optional_body(&self.core.server)?;
        if let Some(change) = options.dry_run {
            return self.start_dry_run(*change, request.reply);
        }

        let call = &request.call;
        let reply = request.reply;
        let job = StreamInfoJob::new(reply, call.kind, call.response_type, &options);
        // With `durability: written`, this lets a client wait until its messages are fsynced.
        self.core.log.require_sync();
        self.start_info_response(job);
        Ok(())
    }

    fn start_dry_run(&mut self, change: DryRunRequest, reply: &[u8]) -> Result<(), ApiError> {
        if self.jobs.dry_run_count() >= DRY_RUNS_MAX {
            return Err(errors::STREAM_TOO_MANY_REQUESTS);
        }

        let requests = &mut ConsumerRequests::new(&mut self.core, &mut self.definition_watch);
        let job = DryRun::new(requests, change, reply)?;
        self.start_job(Job::DryRun(Box::new(job)));
        Ok(())
    }

    fn handle_direct_get(&mut self, request: &Request<'_>) {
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
        let states = self.core.log.states();
        let parent = self.core.parent();
        let names = self.saved_consumers(after, max);
        let infos = names.into_iter().filter_map(|name| {
            let created: Created<ConsumerConfig> =
                parse_state(states.get(&config_state_name(name)[..])?)?;
            let mut consumer = match states.get(name.as_bytes()) {
                Some(saved) => Consumer::from_saved(
                    name,
                    created.config,
                    &parent,
                    &parse_progress(saved)?,
                    &self.core.log,
                    time,
                ),
                None => Consumer::new(name, created.config, &parent, &self.core.log, time),
            };
            // Count the consumer's remaining messages for a single slice (a bounded amount of
            // work), which is enough for most consumers.
            consumer.prepare(&self.core.log);
            let mut info = consumer.info(created.created, time);
            info.cluster = self
                .core
                .cluster
                .as_ref()
                .map(|cluster| cluster.for_consumer(name));
            info.ledger = None;
            Some(info)
        });
        infos.collect()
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
