//! The jobs for requested purges and deletions, and for enforcing a lowered per-subject limit.

use crate::api::{self, DeletionRequest, PurgeRequest, Success};
use crate::config::Storage;
use crate::consumer::Removal;
use crate::errors::{self, ApiError, STREAM_MSG_DELETE_FAILED};
use crate::history::{Action, Event};
use crate::stream::core::{Core, Purge};
use crate::stream::readers::filter_or_all;
use crate::stream::scan::{NeedsRead, SubjectWalk, WalkStep};
use crate::stream::{Request, SliceStatus};
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Filter, RemovalMode, Sequence};

/// Validates a purge, in nats-server's order. Returns its filter, and the sequence before which it
/// removes messages, or 0 for all.
pub(super) fn check_purge(
    core: &Core,
    options: &PurgeRequest,
) -> Result<(Filter, Sequence), ApiError> {
    options.check()?;
    if core.config.sealed {
        return Err(errors::STREAM_SEALED);
    }
    if core.config.deny_purge {
        return Err(errors::STREAM_PURGE_FAILED.with("stream purge not permitted"));
    }

    // An invalid subject must match no message. Emulate that with a purge of everything before
    // sequence 1, which removes nothing.
    Ok(match filter_or_all(&options.filter) {
        Some(filter) => (filter, options.sequence),
        None => (Filter::all(), 1),
    })
}

pub(in crate::stream) fn new_purge_job(
    core: &mut Core,
    request: &Request<'_>,
) -> Result<Purge, ApiError> {
    let options = request.optional_body(&core.server)?;
    let (filter, sequence) = check_purge(core, &options)?;
    Ok(Purge::new(core, request, filter, sequence, options.keep))
}

/// Removes one message by request.
#[derive(Debug)]
pub(in crate::stream) struct DeleteJob {
    sequence: Sequence,
    mode: RemovalMode,
    reply: Box<[u8]>,
    response_type: &'static str,
    event: Event,
}

impl DeleteJob {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn abort(&self, core: &mut Core) {
        core.abort_change(&self.reply, self.response_type);
    }

    /// Validates a delete request, in nats-server's order.
    pub(in crate::stream) fn new(
        core: &Core,
        request: &Request<'_>,
    ) -> Result<DeleteJob, ApiError> {
        let options: DeletionRequest = request.required_body(&core.server)?;
        if core.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if core.config.deny_delete {
            return Err(errors::STREAM_MSG_DELETE_FAILED.with("message delete not permitted"));
        }

        let mode = if options.no_erase {
            RemovalMode::Plain
        } else {
            RemovalMode::Erase
        };
        Ok(DeleteJob {
            sequence: options.sequence,
            mode,
            reply: request.reply.into(),
            response_type: request.call.response_type,
            event: core.new_event(Action::MessageDeleted),
        })
    }

    pub(in crate::stream) fn run(&self, core: &mut Core) -> Result<SliceStatus, NeedsRead> {
        let reason = Removal::Single(Cause::Deleted);
        let removal = core.start_removal(self.event.clone(), Cause::Deleted);
        let error = match core.remove(self.sequence, self.mode, reason) {
            Ok(true) => {
                core.record_removal_with_count(*removal, 1);
                if self.mode == RemovalMode::Erase && core.server.limits.has_archive {
                    core.log.record_erasure(self.sequence);
                }
                let payload = api::serialize_response(self.response_type, Ok(Success::DONE));
                core.respond(&self.reply, b"", &payload);
                return Ok(SliceStatus::Idle);
            }
            Ok(false) => missing_message_error(core, self.sequence),
            Err(NeedsRead) if core.log.files().is_unreadable(self.sequence) => {
                STREAM_MSG_DELETE_FAILED.with("the message cannot be read at the moment")
            }
            Err(NeedsRead) => return Err(NeedsRead),
        };

        core.reject(&self.reply, error, |error| {
            api::serialize_response(self.response_type, Err::<Success, _>(error))
        });
        Ok(SliceStatus::Idle)
    }
}

/// Removes the oldest messages of every subject that exceeds the per-subject limit. It comes after
/// the other removals of an update, so that the result does not depend on the disk's timing.
#[derive(Debug, Default)]
pub(in crate::stream) struct TrimSubjects(SubjectWalk);

impl TrimSubjects {
    pub(in crate::stream) fn run(&mut self, core: &mut Core) -> Result<SliceStatus, NeedsRead> {
        let Some(max_per_subject) = core.limits().per_subject() else {
            return Ok(SliceStatus::Idle);
        };
        if core.is_releasing_for_update() {
            // The release keeps the stream running.
            return Ok(SliceStatus::Reading);
        }
        if core.trim_totals()? == SliceStatus::More {
            return Ok(SliceStatus::More);
        }

        let mut budget = core.removal_slice();
        while budget.try_continue(&core.log) {
            match self.0.step(&core.log) {
                WalkStep::At(subject, state) if state.count > max_per_subject => {
                    let reason = Removal::Purge(Cause::MaxMsgsPerSubject);
                    core.remove_first_of(subject, reason)?;
                }
                WalkStep::At(..) => self.0.advance(),
                WalkStep::Searching => {}
                WalkStep::End => return Ok(SliceStatus::Idle),
            }
        }
        Ok(SliceStatus::More)
    }
}

/// Returns the error for deleting a nonexistent message. For file storage, nats-server uses
/// different errors beyond either end of the stream.
fn missing_message_error(core: &Core, sequence: Sequence) -> ApiError {
    let state = core.state();
    let failed = errors::STREAM_MSG_DELETE_FAILED;
    match core.config.storage {
        Storage::File if sequence > state.last => failed.with("stream store EOF"),
        Storage::File if sequence < state.first => failed.with("no message found"),
        _ => errors::SEQUENCE_NOT_FOUND.with(sequence),
    }
}
