//! The jobs for requested purges and deletions, and for enforcing a lowered per-subject limit.

use crate::api::{self, DeletionRequest, Success};
use crate::config::Storage;
use crate::consumer::Removal as Why;
use crate::errors::{self, ApiError, STREAM_MSG_DELETE_FAILED};
use crate::history::{Action, Event};
use crate::stream::core::{Core, Purge};
use crate::stream::readers::filter;
use crate::stream::scan::{SubjectWalk, Unread, Walked};
use crate::stream::{Request, Rest};
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Filter, Removal, Sequence};

/// Validates a purge request, in nats-server's order, and creates its job.
pub(in crate::stream) fn purge_for(
    stream: &mut Core,
    request: &Request<'_>,
) -> Result<Purge, ApiError> {
    let options = request.purge(&stream.server)?;
    if stream.config.sealed {
        return Err(errors::STREAM_SEALED);
    }
    if stream.config.deny_purge {
        return Err(errors::STREAM_PURGE_FAILED.with("stream purge not permitted"));
    }
    let filter = match &*options.filter {
        "" => Some(Filter::all()),
        subject => filter(subject),
    };
    let to = (request.reply.into(), request.call.answer);
    // An invalid subject must match no message. Emulate that with a purge of everything before
    // sequence 1, which removes nothing.
    let (filter, sequence) = match filter {
        Some(filter) => (filter, options.sequence),
        None => (Filter::all(), 1),
    };
    let event = stream.event(Action::Purged);
    Ok(Purge::new(
        &mut stream.log,
        filter,
        sequence,
        options.keep,
        to,
        event,
    ))
}

/// Removes one message by request.
#[derive(Debug)]
pub(in crate::stream) struct Delete {
    sequence: Sequence,
    how: Removal,
    to: Box<[u8]>,
    answer: &'static str,
    event: Event,
}

impl Delete {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn give_up(&self, core: &mut Core) {
        // `true`: a deletion is a change, so its outcome is reported as unknown.
        core.give_up(&self.to, self.answer, true);
    }

    /// Validates a delete request, in nats-server's order.
    pub(in crate::stream) fn new(stream: &Core, request: &Request<'_>) -> Result<Delete, ApiError> {
        let unwanted: DeletionRequest = request.needed(&stream.server)?;
        if stream.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if stream.config.deny_delete {
            return Err(errors::STREAM_MSG_DELETE_FAILED.with("message delete not permitted"));
        }
        let how = if unwanted.no_erase {
            Removal::Plain
        } else {
            Removal::Erase
        };
        Ok(Delete {
            sequence: unwanted.sequence,
            how,
            to: request.reply.into(),
            answer: request.call.answer,
            event: stream.event(Action::MessageDeleted),
        })
    }

    pub(in crate::stream) fn run(&self, stream: &mut Core) -> Result<Rest, Unread> {
        let why = Why::Single(Cause::Deleted);
        let removal = stream.begin_removal(self.event.clone(), Cause::Deleted);
        let error = match stream.remove(self.sequence, self.how, why) {
            Ok(true) => {
                stream.record_removed(*removal, 1);
                if self.how == Removal::Erase && stream.server.limits.has_archive {
                    stream.log.record_erasure(self.sequence);
                }
                let payload = api::answer(self.answer, Ok(Success::DONE));
                stream.answer(&self.to, b"", &payload);
                return Ok(Rest::Idle);
            }
            Ok(false) => nothing_to_delete(stream, self.sequence),
            Err(Unread) if stream.log.files().is_unreadable(self.sequence) => {
                STREAM_MSG_DELETE_FAILED.with("the message cannot be read at the moment")
            }
            Err(Unread) => return Err(Unread),
        };
        stream.refuse(&self.to, error, |error| {
            api::answer(self.answer, Err::<Success, _>(error))
        });
        Ok(Rest::Idle)
    }
}

/// Removes the oldest messages of every subject that exceeds the per-subject limit.
#[derive(Debug, Default)]
pub(in crate::stream) struct TrimSubjects(SubjectWalk);

impl TrimSubjects {
    pub(in crate::stream) fn run(&mut self, stream: &mut Core) -> Result<Rest, Unread> {
        let Some(max) = stream.limits().per_subject() else {
            return Ok(Rest::Idle);
        };
        let mut slice = stream.slice_of_removals();
        while slice.goes_on(&stream.log) {
            match self.0.step(&stream.log) {
                Walked::At(subject, state) if state.count > max => {
                    let why = Why::Purge(Cause::MaxMsgsPerSubject);
                    stream.remove_first_of(subject, why)?;
                }
                Walked::At(..) => self.0.pass(),
                Walked::Searching => {}
                Walked::End => return Ok(Rest::Idle),
            }
        }
        Ok(Rest::More)
    }
}

/// Returns the error for deleting a nonexistent message. For file storage, nats-server uses
/// different errors beyond either end of the stream.
fn nothing_to_delete(stream: &Core, sequence: Sequence) -> ApiError {
    let state = stream.state();
    let failed = errors::STREAM_MSG_DELETE_FAILED;
    match stream.config.storage {
        Storage::File if sequence > state.last => failed.with("stream store EOF"),
        Storage::File if sequence < state.first => failed.with("no message found"),
        _ => errors::SEQUENCE_NOT_FOUND.with(sequence),
    }
}
