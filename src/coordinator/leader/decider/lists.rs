//! Selects the streams needed for a list request or an account info request. *Control path.*

use super::Decider;
use crate::leader::gathering::Gathering;
use crate::leader::outcome::Outcome;
use crate::sums::RECENT_MAX;
use std::sync::Arc;
use trunkline_api::errors::ApiError;
use trunkline_api::{config, json};
use trunkline_jetstream::api::{self, Kind, List, NamesRequest, Page};
use trunkline_jetstream::catalog::{NAMES_SHOWN, STREAMS_SHOWN, read, shown_bytes};
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase};
use trunkline_jetstream::stream::Request;

impl Decider<'_> {
    pub(super) fn plan_gathering(
        &self,
        asked: &ClientRequest,
        request: &Request<'_>,
    ) -> Result<Outcome, ApiError> {
        let all = self
            .round
            .catalog
            .of_account(&asked.account)
            .filter(|it| it.phase != Phase::Creating);
        if request.call.kind != Kind::StreamNames && self.gatherings.is_full_for(&asked.account) {
            return Ok(Outcome::Later);
        }
        if request.call.kind == Kind::AccountInfo {
            // One more than the maximum tells `limit_to_recent` that the account has too many
            // streams to query them all.
            let streams = all.take(RECENT_MAX + 1).cloned().collect();
            return Ok(Outcome::Gather(Gathering::new(None, streams)));
        }
        let mut options = NamesRequest::default();
        if json::has_options(request.body) {
            options = read(request.body, &self.round.context.setup.server)?;
        }
        let subject = &options.subject;
        let has_subject = |it: &Assignment| {
            it.config
                .subjects
                .iter()
                .any(|own| config::overlap(own, subject))
        };
        let all: Vec<_> = all
            .filter(|it| subject.is_empty() || has_subject(it))
            .collect();
        let offset = usize::try_from(options.offset).unwrap_or(0).min(all.len());
        let total = all.len();
        let rest = all[offset..].iter();
        if request.call.kind == Kind::StreamNames {
            let names: Vec<String> = rest
                .take(NAMES_SHOWN)
                .map(|it| it.name().to_owned())
                .collect();
            let page = Page {
                total,
                offset,
                limit: NAMES_SHOWN,
            };
            let list = List {
                page,
                streams: Some(names).filter(|names| !names.is_empty()),
            };
            return Ok(Outcome::Answer(api::answer(request.call.answer, Ok(list))));
        }
        // Shorten the page if the response would be too large.
        let count = api::fitting(
            rest.clone()
                .take(STREAMS_SHOWN)
                .map(|it| shown_bytes(&it.config)),
        );
        let page = Page {
            total,
            offset,
            limit: STREAMS_SHOWN,
        };
        let streams = rest.take(count).map(|it| Arc::clone(it)).collect();
        Ok(Outcome::Gather(Gathering::new(
            Some(page.cut_to(count)),
            streams,
        )))
    }
}
