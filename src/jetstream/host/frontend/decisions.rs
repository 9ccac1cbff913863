//! Commits the catalog's decisions on a standalone server. *Control path.*
//!
//! A change takes effect in the table at once, so the next request sees it. It then goes to the
//! stream's host (which runs the account's streams on one shard), and the host responds to the
//! client. If the host rejects the change, the frontend reverts it.

use super::{Frontend, PendingChange};
use crate::api::{Call, Kind};
use crate::catalog::Entry;
use crate::catalog::{Decision, is_dry_run, success_response};
use crate::config::StreamConfig;
use crate::errors::{ApiError, CLUSTER_REQUIRED};
use crate::host::messages::{ForwardReason, ForwardedRequest, StreamChange};
use crate::ids::StreamId;
use crate::stream::Request;
use std::sync::Arc;
use trunkline_base::budget::cost;

impl Frontend {
    pub(super) fn decide(&mut self, call: &Call<'_>, request: ForwardedRequest) {
        let decision = match self.ask_catalog(call, &request) {
            Ok(decision) => decision,
            Err(error) => return self.reject(call, &request, error),
        };
        match decision {
            Decision::Respond(payload) => self.respond(&request, &payload),
            Decision::Create(entry) => self.create(call, entry, request),
            Decision::Exists => self.forward(
                self.location_of(call.stream),
                ForwardReason::Describe,
                request,
            ),
            Decision::Update(config) => self.update(call, config, request),
            Decision::Delete => self.delete(call.stream, Some(request)),
            Decision::List { page, names } => self.gather_list(request, page, &names),
            Decision::AccountInfo => self.gather_account_info(request),
            Decision::RetryLater | Decision::Other => {
                unreachable!("the table defers no update, and `ask_catalog` rejects other requests")
            }
        }
    }

    /// Returns the decision to commit, which for a dry run is only a response.
    fn ask_catalog(
        &mut self,
        call: &Call<'_>,
        forwarded: &ForwardedRequest,
    ) -> Result<Decision, ApiError> {
        let message = forwarded.message.as_publication();
        let request = Request {
            call: *call,
            reply: message.reply,
            headers: message.headers,
            body: message.payload,
        };
        let server = &self.responder.server;
        let meter = &self.responder.meter;
        meter.count(request.body.len() * cost::JSON_BYTE);

        let decision = self
            .catalog
            .decide(&request, server, meter, self.responder.time.wall)?;
        if is_dry_run(&request) {
            return Ok(Decision::Respond(success_response(call)));
        }
        match decision {
            Decision::Other if call.kind == Kind::Clustered => Err(CLUSTER_REQUIRED),
            // If the stream existed, its host would have handled the request.
            Decision::Other => Err(request.missing_stream_error(server, false)),
            decision => Ok(decision),
        }
    }

    fn create(&mut self, call: &Call<'_>, entry: Box<Entry>, request: ForwardedRequest) {
        if let Err(error) = self.catalog.create(Entry::clone(&entry)) {
            return self.reject(call, &request, error);
        }

        let id = StreamId(self.rng.next_u64());
        let host = self.placement.choose(&entry.config);
        self.placement.insert(call.stream, id, host, true);

        let change = StreamChange::Create(entry, Arc::clone(&self.capacity), request);
        let pending_change = PendingChange::Create(call.stream.to_owned());
        self.send_change(self.location_of(call.stream), change, pending_change);
        self.refresh_sharing(call.stream);
    }

    fn update(&mut self, call: &Call<'_>, config: Box<StreamConfig>, request: ForwardedRequest) {
        let pending_change = match self.catalog.update(StreamConfig::clone(&config)) {
            Ok(old) => PendingChange::Update(Box::new(old)),
            Err(error) => return self.reject(call, &request, error),
        };
        let change = StreamChange::Update(config, request);
        self.send_change(self.location_of(call.stream), change, pending_change);
    }

    /// Deletes a stream. `request` is `None` if no client has asked for that.
    pub(super) fn delete(&mut self, name: &str, request: Option<ForwardedRequest>) {
        let location = self.location_of(name);
        self.catalog.remove(name);
        self.placement.remove(name);
        let pending_change = PendingChange::Delete(location.id);
        self.send_change(location, StreamChange::Delete(request), pending_change);
    }

    /// Handles the host's result for the pending change.
    pub(super) fn handle_confirmation(&mut self, is_applied: bool) {
        let pending_change = self.pending_change.take();
        match pending_change.expect("a host confirms only the change that it has got") {
            PendingChange::Create(name) if !is_applied => {
                self.catalog.remove(&name);
                self.placement.remove(&name);
            }
            PendingChange::Update(old) if !is_applied => self.catalog.revert_update(*old),
            PendingChange::Move(name, target) => {
                if is_applied {
                    self.placement.relocate(&name, target);
                }
                self.refresh_sharing(&name);
            }
            _ => {}
        }
    }
}
