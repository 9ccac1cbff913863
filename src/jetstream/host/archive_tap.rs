//! The *tap*, through which the archive (the continuous copy in a bucket) lists and reads streams.
//! A host runs an account's streams on one shard. *Control path.*
//!
//! Invariant: in a cluster, only streams that this server leads and serves are listed or read.

use super::JetStreamAccount;
use super::context::HostContext;
use super::slot::{SlotState, StreamSlot};
use super::unloaded::Unloaded;
use crate::config::extensions::{ARCHIVE_KEY, bool_setting};
use crate::consumer::Moment;
use crate::ids::StreamId;
use crate::stream::Role;
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TapState, TappedStream};

/// Maximum number of streams examined in one call.
const MAX_LIST_PAGE: usize = 256;

impl JetStreamAccount {
    /// Lists the next page of streams in the order of their ids. Returns the id to continue after,
    /// if there may be more.
    pub fn list_for_archive(
        &mut self,
        after: Option<StreamId>,
        out: &mut Vec<TappedStream>,
    ) -> Option<StreamId> {
        let streams = &self.host.streams;
        let context = &mut self.host.context;
        out.append(&mut context.deleted_for_archive);

        let mut last = None;
        for (id, key) in streams.by_id(after).take(MAX_LIST_PAGE) {
            let slot = &streams[key];
            if context.rules.is_serving(slot)
                && let Some(state) = slot.tap_state()
            {
                out.push(context.to_tapped_stream(slot, state));
            }
            last = Some(id);
        }

        let has_more = streams.by_id(last).next().is_some();
        if has_more { last } else { None }
    }

    /// Handles the archive's request to a stream.
    ///
    /// # Errors
    /// If the request cannot be answered now. A stream that is not loaded starts loading.
    pub fn handle_tap_request(
        &mut self,
        id: StreamId,
        request: TapRequest,
        time: Moment,
    ) -> Result<TapChunk, TapError> {
        let host = &mut self.host;
        host.context.responder.time = time;
        let key = host.streams.key_of(id).ok_or(TapError::NotServedHere)?;
        let mut view = host.view(key);

        if view.slot.is_leaving || view.slot.is_switching() {
            return Err(TapError::Wait);
        }
        if !view.context.rules.is_serving(view.slot) {
            return Err(TapError::NotServedHere);
        }

        // These two requests do not load the stream.
        if request == TapRequest::Peek {
            return Ok(view.slot.unloaded().map(Unloaded::peek).unwrap_or_default());
        }
        if let (TapRequest::Stored { archived, .. }, Some(unloaded)) =
            (request, view.slot.unloaded())
        {
            unloaded.archived.set(archived);
            return Ok(TapChunk::default());
        }

        match &mut view.slot.state {
            SlotState::Open(open) if open.stream.role() == Role::Leading => {
                let response = open.stream.handle_tap_request(request, time.wall);
                view.touch();
                response
            }
            SlotState::Unloaded(_) => {
                view.load();
                Err(TapError::Wait)
            }
            SlotState::Loading(..) | SlotState::Recovering(_) | SlotState::Arriving(_) => {
                Err(TapError::Wait)
            }
            SlotState::Open(_)
            | SlotState::Failed(_)
            | SlotState::Deleting(_)
            | SlotState::Deleted => Err(TapError::NotServedHere),
        }
    }
}

impl HostContext {
    /// Records that a client has deleted the stream. Do not call this for a replica that merely
    /// leaves this server.
    pub(super) fn record_deletion(&mut self, slot: &StreamSlot) {
        if self.responder.server.limits.has_archive {
            self.deleted_for_archive
                .push(self.to_tapped_stream(slot, TapState::Deleted));
        }
    }

    fn to_tapped_stream(&self, slot: &StreamSlot, state: TapState) -> TappedStream {
        let erasures = match (slot.as_open(), &state) {
            (Some(open), TapState::Excluded | TapState::Deleted) => open.stream.log().erasures(),
            _ => Default::default(),
        };
        let created = match slot.as_open() {
            Some(open) => Some(open.stream.created()),
            None => slot.closed().map(|closed| closed.entry.created),
        };
        TappedStream {
            number: slot.id.0,
            created: created.map_or(0, |created| created.nanos().try_into().unwrap_or(0)),
            account: self.responder.account.to_string(),
            name: slot.name.clone(),
            state,
            erasures,
        }
    }
}

impl StreamSlot {
    fn tap_state(&self) -> Option<TapState> {
        if bool_setting(&self.config()?.metadata, ARCHIVE_KEY) == Some(false) {
            return Some(TapState::Excluded);
        }
        Some(match self.as_open() {
            Some(open) if open.stream.is_restoring() => return None,
            Some(open) => open.stream.tap_state(),
            None if self.is_arriving() => TapState::Changed(0),
            None if self.failure().is_some() => TapState::Offline,
            None if self.current_checkpoint().is_some() => TapState::Unloaded,
            None => TapState::Detached,
        })
    }
}
