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
use crate::stream::core::LOST_WORK_STATE;
use crate::stream::saved::{
    Created, Damage, STREAM, config_state_name, consumer_of, parse_state, safe_progress,
};
use crate::stream::service::Services;
use crate::stream::sourcing::POSITIONS;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::{DamageReport, Log, SavedState, Suspicion};
use trunkline_log::{LOSSES_STATE, PENDING_LOSS_STATE};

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
    pub fn repair(
        name: &str,
        found: &States,
        report: &DamageReport,
        fallbacks: &[&States],
        now: u64,
        services: Services,
    ) -> Result<RepairedStates, String> {
        let config_in = |states: &States| parse_state::<Created<StreamConfig>>(states.get(STREAM)?);
        let mut states = found.clone();
        let mut notes = Vec::new();
        let mut definition = match (
            config_in(found),
            fallbacks.iter().find(|it| config_in(it).is_some()),
        ) {
            (Some(definition), _) => definition,
            (None, Some(fallback)) => {
                notes.push("its configuration is taken from an earlier record of it".to_owned());
                for (name, saved) in *fallback {
                    states.entry(name.clone()).or_insert_with(|| saved.clone());
                }
                config_in(fallback)
                    .expect("this fallback was selected because it has a configuration")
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
        definition.damage.add(report, definition.config.retention);
        let mut damage = Damage::default();
        damage.is_unconfirmed = definition.damage.is_unconfirmed || config_in(found).is_none();
        damage.offline_consumers = definition.damage.offline_consumers;
        damage.loss = definition.damage.loss;
        // The log may have lost all records of a consumer.
        let has_gaps = damage.is_unconfirmed || !report.gaps.is_empty();
        let fallback_names = fallbacks
            .iter()
            .filter(|_| has_gaps)
            .flat_map(|it| it.keys());
        let names = states
            .keys()
            .chain(report.suspect_states.keys())
            .chain(fallback_names);
        let names: BTreeSet<&str> = names.filter_map(|name| consumer_of(name)).collect();
        let mut repaired = States::new();
        for name in names {
            let is_offline = damage.offline_consumers.contains(name);
            match repair_consumer(name, &states, report, now).filter(|_| !is_offline) {
                Some((definition, was_rewound)) => {
                    repaired.extend(definition);
                    notes.extend(
                        was_rewound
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
        repaired.extend(service_states(
            &states, report, fallbacks, services, &mut notes,
        ));
        if damage.is_unconfirmed {
            notes.push("check its configuration and that no consumer is missing, and update the stream. Until then its limits are not enforced".to_owned());
        }
        repaired.extend(
            states
                .remove_entry(POSITIONS)
                .filter(|(name, saved)| is_readable(name, saved, services)),
        );
        let lost_work = states.iter().filter(|(name, saved)| {
            name.starts_with(LOST_WORK_STATE) && is_readable(name, saved, services)
        });
        repaired.extend(lost_work.map(|(name, saved)| (name.clone(), saved.clone())));
        repaired.extend(states.remove_entry(PENDING_LOSS_STATE));
        repaired.extend(states.remove_entry(LOSSES_STATE));
        definition.damage = damage;
        repaired.insert(STREAM.into(), full_state(json::write(&definition)));
        Ok(RepairedStates {
            config: definition.config,
            states: repaired,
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
fn repair_consumer(
    name: &str,
    states: &States,
    report: &DamageReport,
    now: u64,
) -> Option<(States, bool)> {
    let config_name: Box<[u8]> = config_state_name(name).into();
    let name: Box<[u8]> = name.as_bytes().into();
    let [config_suspicion, progress_suspicion] =
        [&config_name, &name].map(|state| report.suspect_states.get(state).copied());
    let saved = states
        .get(&config_name)
        .filter(|_| config_suspicion != Some(Suspicion::Lost))?;
    let definition: Created<ConsumerConfig> = parse_state(saved)?;
    let mut repaired = States::from([(config_name, saved.clone())]);
    let Some(saved) = states.get(&name) else {
        // The consumer has no saved progress. That is only acceptable if neither state is suspect,
        // because otherwise the record of its start position may have been lost.
        return config_suspicion
            .or(progress_suspicion)
            .is_none()
            .then_some((repaired, false));
    };
    let (progress, was_rewound) = safe_progress(saved, progress_suspicion)?;
    let rewritten = || {
        PortableProgress::from_state(&progress, &definition.config)
            .to_state(&definition.config, now / 1_000_000_000)
    };
    repaired.insert(
        name,
        if was_rewound {
            full_state(rewritten())
        } else {
            saved.clone()
        },
    );
    Some((repaired, was_rewound))
}

/// Returns the states of the stream's service, such as the MQTT session store. A state whose value
/// is lost falls back to an earlier record.
fn service_states(
    found: &States,
    report: &DamageReport,
    fallbacks: &[&States],
    services: Services,
    notes: &mut Vec<String>,
) -> States {
    let names = found.keys().chain(report.suspect_states.keys());
    let names: BTreeSet<_> = names.collect();
    let mut repaired = States::new();
    for name in names {
        let Some(format) = services.for_state(name) else {
            continue;
        };
        let sources = std::iter::once(&found).chain(fallbacks);
        let mut records = sources.filter_map(|states| states.get(name));
        let noun = format.noun;
        let display_name = String::from_utf8_lossy(name);
        let Some(saved) = records.find(|saved| (format.is_readable)(saved)) else {
            notes.push(format!("LOST: the {noun} {display_name:?}"));
            continue;
        };
        if report.suspect_states.contains_key(name) || found.get(name) != Some(saved) {
            notes.push(format!(
                "the {noun} {display_name:?} {}",
                format.rollback_note
            ));
        }
        repaired.insert(name.clone(), saved.clone());
    }
    repaired
}

fn full_state(value: Vec<u8>) -> SavedState {
    SavedState {
        value,
        changes: Vec::new(),
    }
}
