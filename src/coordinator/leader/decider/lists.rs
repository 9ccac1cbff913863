//! Selects the streams needed for a list request or an account info request. *Control path.*

use super::Decider;
use crate::leader::gathering::StatsQuery;
use crate::leader::outcome::Outcome;
use crate::sums::RECENT_MAX;
use std::sync::Arc;
use trunkline_api::errors::ApiError;
use trunkline_api::{config, json};
use trunkline_jetstream::api::{self, Kind, List, NamesRequest, Page};
use trunkline_jetstream::catalog::{
    NAMES_PAGE_SIZE, STREAMS_PAGE_SIZE, estimated_json_bytes, read,
};
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase};
use trunkline_jetstream::stream::Request;

impl Decider<'_> {
    pub(super) fn plan_stats_query(
        &self,
        client_request: &ClientRequest,
        request: &Request<'_>,
    ) -> Result<Outcome, ApiError> {
        let matching = self
            .round
            .catalog
            .account_streams(&client_request.account)
            .filter(|stream| stream.phase != Phase::Creating);
        if request.call.kind != Kind::StreamNames
            && self.stats_queries.is_full_for(&client_request.account)
        {
            return Ok(Outcome::RetryLater);
        }
        if request.call.kind == Kind::AccountInfo {
            // One more than the maximum tells `limit_to_recent` that the account has too many
            // streams to query them all.
            let streams = matching.take(RECENT_MAX + 1).cloned().collect();
            return Ok(Outcome::QueryStats(StatsQuery::new(None, streams)));
        }
        let mut options = NamesRequest::default();
        if json::has_options(request.body) {
            options = read(request.body, &self.round.context.setup.server)?;
        }
        let subject = &options.subject;
        let has_subject = |stream: &Assignment| {
            stream
                .config
                .subjects
                .iter()
                .any(|stream_subject| config::overlap(stream_subject, subject))
        };
        let matching: Vec<_> = matching
            .filter(|stream| subject.is_empty() || has_subject(stream))
            .collect();
        let offset = usize::try_from(options.offset)
            .unwrap_or(0)
            .min(matching.len());
        let total = matching.len();
        let from_offset = matching[offset..].iter();
        if request.call.kind == Kind::StreamNames {
            let names: Vec<String> = from_offset
                .take(NAMES_PAGE_SIZE)
                .map(|stream| stream.name().to_owned())
                .collect();
            let page = Page {
                total,
                offset,
                limit: NAMES_PAGE_SIZE,
            };
            let list = List {
                page,
                streams: Some(names).filter(|names| !names.is_empty()),
            };
            return Ok(Outcome::Respond(api::serialize_response(
                request.call.response_type,
                Ok(list),
            )));
        }
        // Shorten the page if the response would be too large.
        let count = api::count_fitting(
            from_offset
                .clone()
                .take(STREAMS_PAGE_SIZE)
                .map(|stream| estimated_json_bytes(&stream.config)),
        );
        let page = Page {
            total,
            offset,
            limit: STREAMS_PAGE_SIZE,
        };
        let streams = from_offset
            .take(count)
            .map(|stream| Arc::clone(stream))
            .collect();
        Ok(Outcome::QueryStats(StatsQuery::new(
            Some(page.truncate(count)),
            streams,
        )))
    }
}
