//! Rebuilds the states (configurations, consumer progress and so on) of a corrupt stream for its
//! new log. *Used by `trunkline store repair`.*
//!
//! The result matches what the server would recover at startup (see the module `saved`), except for
//! a lost configuration: at startup, such a stream stays offline.

use super::is_readable;
use crate::config::{self, AccountLimits, ServerLimits, StreamConfig};
use crate::consumer::PortableProgress;
use crate::consumer::config::ConsumerConfig;
use crate::json::{self, Time};
use crate::stream::core::LOST_WORK;
use crate::stream::saved::{Created, Damage, STREAM, config_of, consumer_of, read, safe_progress};
use crate::stream::service::Services;
use crate::stream::sourcing::POSITIONS;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::{Doubt, Log, Report, SavedState};
use trunkline_log::{LOSS_STATE, LOSSES_STATE};

pub type States = BTreeMap<Box<[u8]>, SavedState>;

#[derive(Debug)]
pub struct RepairedStates {
    pub config: StreamConfig,
    states: States,
    /// Describes what was lost or changed, for the operator.
    pub notes: Vec<String>,
}

impl RepairedStates {
    /// Repairs the states `found` in a log, whose corruption `report` describes. `fallbacks` are
    /// possibly older states from elsewhere, best first. `now` is the wall-clock time in
    /// nanoseconds.
    ///
    /// # Errors
    /// Fails if there is no configuration, and `name` is not a valid stream name.
    pub fn of(
        name: &str,
        found: &States,
        report: &Report,
        others: &[&States],
        now: u64,
        services: Services,
    ) -> Result<RepairedStates, String> {
        let config_in = |states: &States| read::<Created<StreamConfig>>(states.get(STREAM)?);
        let mut states = found.clone();
        let mut notes = Vec::new();
        let mut own = match (
            config_in(found),
            others.iter().find(|it| config_in(it).is_some()),
        ) {
            (Some(own), _) => own,
            (None, Some(other)) => {
                notes.push("its configuration is taken from an earlier record of it".to_owned());
                for (name, saved) in *other {
                    states.entry(name.clone()).or_insert_with(|| saved.clone());
                }
                config_in(other).expect("this fallback was selected because it has a configuration")
            }
            (None, None) => {
                notes.push("LOST: its configuration. It has the defaults, and its name as its only subject".to_owned());
                let config = StreamConfig {
                    name: name.to_owned(),
                    ..StreamConfig::default()
                };
                let config =
                    config::check(config, &AccountLimits::default(), &ServerLimits::default());
                let config = config.map_err(|error| error.description.into_owned())?;
                Created {
                    config,
                    created: Time::since_epoch(now),
                    ..Created::default()
                }
            }
        };
        own.damage.add(report, own.config.retention);
        let mut damage = Damage::default();
        damage.is_unconfirmed = own.damage.is_unconfirmed || config_in(found).is_none();
        damage.offline_consumers = own.damage.offline_consumers;
        damage.loss = own.damage.loss;
        // The log may have lost all records of a consumer.
        let has_gaps = damage.is_unconfirmed || !report.gaps.is_empty();
        let elsewhere = others.iter().filter(|_| has_gaps).flat_map(|it| it.keys());
        let names = states.keys().chain(report.doubts.keys()).chain(elsewhere);
        let names: BTreeSet<&str> = names.filter_map(|name| consumer_of(name)).collect();
        let mut kept = States::new();
        for name in names {
            let is_offline = damage.offline_consumers.contains(name);
            match consumer(name, &states, report, now).filter(|_| !is_offline) {
                Some((own, is_set_back)) => {
                    kept.extend(own);
                    notes.extend(
                        is_set_back
                            .then(|| format!("consumer {name:?} will redeliver some messages")),
                    );
                }
                None => {
                    damage.offline_consumers.insert(name.to_owned());
                    notes.push(format!(
                        "LOST: consumer {name:?}. Create it again, or delete it"
                    ));
                }
            }
        }
        kept.extend(service_states(
            &states, report, others, services, &mut notes,
        ));
        if damage.is_unconfirmed {
            notes.push("check its configuration and that no consumer is missing, and update the stream. Until then its limits are not enforced".to_owned());
        }
        kept.extend(
            states
                .remove_entry(POSITIONS)
                .filter(|(name, saved)| is_readable(name, saved, services)),
        );
        let lost_work = states.iter().filter(|(name, saved)| {
            name.starts_with(LOST_WORK) && is_readable(name, saved, services)
        });
        kept.extend(lost_work.map(|(name, saved)| (name.clone(), saved.clone())));
        kept.extend(states.remove_entry(LOSS_STATE));
        kept.extend(states.remove_entry(LOSSES_STATE));
        own.damage = damage;
        kept.insert(STREAM.into(), whole(json::write(&own)));
        Ok(RepairedStates {
            config: own.config,
            states: kept,
            notes,
        })
    }

    pub fn save(&self, log: &mut Log) {
        for (name, saved) in &self.states {
            log.put_state(name, &saved.value);
            saved
                .changes
                .iter()
                .for_each(|change| log.change_state(name, change));
        }
    }
}

/// Returns a consumer's states, and whether it was rewound. Returns `None` if it cannot be
/// recovered.
fn consumer(name: &str, states: &States, report: &Report, now: u64) -> Option<(States, bool)> {
    let config: Box<[u8]> = config_of(name).into();
    let name: Box<[u8]> = name.as_bytes().into();
    let [of_config, of_progress] = [&config, &name].map(|state| report.doubts.get(state).copied());
    let saved = states
        .get(&config)
        .filter(|_| of_config != Some(Doubt::Lost))?;
    let own: Created<ConsumerConfig> = read(saved)?;
    let mut kept = States::from([(config, saved.clone())]);
    let Some(saved) = states.get(&name) else {
        // The consumer has no saved progress. That is only acceptable if neither state is suspect,
        // because otherwise the record of its start position may have been lost.
        return of_config.or(of_progress).is_none().then_some((kept, false));
    };
    let (progress, is_set_back) = safe_progress(saved, of_progress)?;
    let anew =
        || PortableProgress::of(&progress, &own.config).to_state(&own.config, now / 1_000_000_000);
    kept.insert(
        name,
        if is_set_back {
            whole(anew())
        } else {
            saved.clone()
        },
    );
    Some((kept, is_set_back))
}

/// Returns the states of the stream's service, such as the MQTT session store. A state whose value
/// is lost falls back to an earlier record.
fn service_states(
    found: &States,
    report: &Report,
    others: &[&States],
    services: Services,
    notes: &mut Vec<String>,
) -> States {
    let names = found.keys().chain(report.doubts.keys());
    let names: BTreeSet<_> = names.collect();
    let mut kept = States::new();
    for name in names {
        let Some(format) = services.of_state(name) else {
            continue;
        };
        let all = std::iter::once(&found).chain(others);
        let mut records = all.filter_map(|states| states.get(name));
        let noun = format.noun;
        let shown = String::from_utf8_lossy(name);
        let Some(saved) = records.find(|saved| (format.is_readable)(saved)) else {
            notes.push(format!("LOST: the {noun} {shown:?}"));
            continue;
        };
        if report.doubts.contains_key(name) || found.get(name) != Some(saved) {
            notes.push(format!("the {noun} {shown:?} {}", format.if_set_back));
        }
        kept.insert(name.clone(), saved.clone());
    }
    kept
}

fn whole(value: Vec<u8>) -> SavedState {
    SavedState {
        value,
        changes: Vec::new(),
    }
}
