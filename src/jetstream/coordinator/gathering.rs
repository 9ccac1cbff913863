//! Answers that need the figures of many streams: lists, and the information about an account.
//! *Control path.*

use super::deciding::Outcome;
use super::{Coordinator, Network};
use crate::api::{self, AccountInfo, AccountStats, Call, Kind, List, NamesRequest, Page, Tier};
use crate::catalog::{NAMES_SHOWN, STREAMS_SHOWN, read, reservation, shown_bytes};
use crate::cluster::messages::{self, Asked, Figures, ToReplica};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{self, AccountLimits, Storage};
use crate::errors::ApiError;
use crate::json;
use crate::stream::Request;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;

/// A request that waits for the leaders of some streams.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    asked: Asked,
    /// `None`: the request is about the account.
    page: Option<Page>,
    streams: Vec<Arc<Assignment>>,
    /// By the number of the stream.
    infos: BTreeMap<u64, Option<Value>>,
    awaited: usize,
    until: Option<Now>,
}

#[derive(Debug, Default, Serialize)]
struct StreamList {
    #[serde(flatten)]
    list: List<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
}

/// Clients wait 5 s. An account's figures are known roughly without any answer.
const LIST_WITHIN: Duration = Duration::from_secs(2);
const ACCOUNT_WITHIN: Duration = Duration::from_millis(250);
/// An account with more streams is shown with the figures of the last beats.
const SURVEYED_MAX: usize = 256;
const GATHERINGS_MAX: usize = 256;

impl Coordinator {
    pub(super) fn plan_gathering(
        &self,
        asked: &Asked,
        request: &Request<'_>,
    ) -> Result<Outcome, ApiError> {
        let all = self
            .catalog()
            .of_account(&asked.account)
            .filter(|it| it.phase != Phase::Creating);
        if request.call.kind != Kind::StreamNames
            && self
                .lead
                .as_ref()
                .is_some_and(|it| it.gatherings.len() >= GATHERINGS_MAX)
        {
            return Ok(Outcome::Later);
        }
        if request.call.kind == Kind::AccountInfo {
            let streams = Some(all.clone()).filter(|all| all.clone().nth(SURVEYED_MAX).is_none());
            let streams = streams.into_iter().flatten().cloned().collect();
            return Ok(Outcome::Gather(Box::new(Gathering {
                streams,
                ..Gathering::default()
            })));
        }
        let mut options = NamesRequest::default();
        if json::has_options(request.body) {
            options = read(request.body, &self.setup.server)?;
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
        let (total, rest) = (all.len(), all[offset..].iter());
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
        let count = api::fitting(
            rest.clone()
                .take(STREAMS_SHOWN)
                .map(|it| shown_bytes(&it.config)),
        );
        Ok(Outcome::Gather(Box::new(Gathering {
            page: Some(
                Page {
                    total,
                    offset,
                    limit: STREAMS_SHOWN,
                }
                .cut_to(count),
            ),
            streams: rest.take(count).map(|it| Arc::clone(it)).collect(),
            ..Gathering::default()
        })))
    }

    pub(super) fn begin_gathering(
        &mut self,
        asked: Asked,
        mut gathering: Gathering,
        network: &mut dyn Network,
    ) {
        let (number, with_info) = (self.rng.next_u64(), gathering.page.is_some());
        let survey = messages::write(&ToReplica::Survey {
            number,
            from: self.roster.me,
            with_info,
        });
        for stream in &gathering.streams {
            let cluster = self.roster.cluster;
            // Without a leader, any replica shows a stream.
            let up = stream
                .active
                .iter()
                .find(|peer| with_info && stream.group > 0 && self.roster.is_up(**peer));
            let subject = match self.is_led(stream, network) {
                true => Some(subjects::leader(cluster, &stream.account, stream.name())),
                false => up.map(|peer| subjects::replica(cluster, *peer, stream.number)),
            };
            gathering.awaited += usize::from(subject.is_some());
            self.wire
                .messages
                .extend(subject.map(|subject| (subject, survey.clone())));
        }
        gathering.until = Some(self.time.now.after(if with_info {
            LIST_WITHIN
        } else {
            ACCOUNT_WITHIN
        }));
        gathering.asked = asked;
        self.lead
            .as_mut()
            .expect("it leads")
            .gatherings
            .insert(number, gathering);
    }

    pub(super) fn take_surveyed(&mut self, number: u64, figures: Figures, info: Option<Value>) {
        let Some(gathering) = self
            .lead
            .as_mut()
            .and_then(|lead| lead.gatherings.get_mut(&number))
        else {
            return;
        };
        let is_asked = gathering
            .streams
            .iter()
            .any(|it| it.number == figures.number);
        if is_asked
            && gathering.infos.insert(figures.number, info).is_none()
            && gathering.page.is_none()
        {
            self.usage.streams.entry(figures.number).or_default().0 = figures;
        }
    }

    pub(super) fn review_gatherings(&mut self) {
        let (Some(lead), now) = (&mut self.lead, self.time.now) else {
            return;
        };
        let is_over =
            |it: &Gathering| it.infos.len() >= it.awaited || it.until.is_some_and(|at| at <= now);
        let (over, open) = std::mem::take(&mut lead.gatherings)
            .into_iter()
            .partition(|(_, it)| is_over(it));
        lead.gatherings = open;
        for Gathering {
            asked,
            page,
            streams,
            mut infos,
            ..
        } in BTreeMap::into_values(over)
        {
            let kind = Call::of(asked.subject.as_bytes()).map_or("", |call| call.answer);
            let payload = match page {
                None => api::answer(
                    kind,
                    Ok(AccountInfo {
                        stats: self.account_stats(&asked),
                    }),
                ),
                Some(page) => {
                    let (mut shown, mut missing) = (Vec::new(), Vec::new());
                    for stream in &streams {
                        match infos.remove(&stream.number).flatten() {
                            Some(info) => shown.push(info),
                            None => missing.push(stream.name().to_owned()),
                        }
                    }
                    // Clients page by the number of streams that they have got.
                    let page = Page {
                        total: page.total - missing.len(),
                        ..page
                    };
                    api::answer(
                        kind,
                        Ok(StreamList {
                            list: List {
                                page,
                                streams: Some(shown),
                            },
                            missing,
                        }),
                    )
                }
            };
            self.answer(asked, payload, false);
        }
    }

    /// A plain limit counts the bytes of each replica, and a tier those of one.
    fn account_stats(&self, asked: &Asked) -> Option<AccountStats> {
        let limits = AccountLimits::from_numbers(&asked.limits)?;
        let empty = |limits| Tier {
            memory: 0,
            storage: 0,
            reserved_memory: 0,
            reserved_storage: 0,
            streams: 0,
            consumers: 0,
            limits,
        };
        let tiers = (1..=5)
            .filter(|_| limits.is_tier)
            .filter_map(|tier| Some((format!("R{tier}"), empty(limits.of_replicas(tier)?))));
        let mut tiers: BTreeMap<String, Tier> = tiers.collect();
        let mut whole = empty(if limits.is_tier {
            AccountLimits::ZERO
        } else {
            limits
        });
        for stream in self.catalog().of_account(&asked.account) {
            let figures = self
                .usage
                .streams
                .get(&stream.number)
                .map(|(it, _)| *it)
                .unwrap_or_default();
            let bytes = figures.bytes.saturating_mul(stream.replicas() as u64);
            for sum in tiers
                .get_mut(&format!("R{}", stream.replicas()))
                .into_iter()
                .chain([&mut whole])
            {
                let (used, reserved) = match stream.config.storage {
                    Storage::Memory => (&mut sum.memory, &mut sum.reserved_memory),
                    Storage::File => (&mut sum.storage, &mut sum.reserved_storage),
                };
                *used = used.saturating_add(bytes);
                *reserved = reserved.saturating_add(reservation(&stream.config));
                sum.streams += 1;
                sum.consumers = sum.consumers.saturating_add(figures.consumers);
            }
        }
        Some(AccountStats {
            whole,
            domain: self.setup.server.domain.clone(),
            api: asked.counts,
            tiers,
        })
    }
}
