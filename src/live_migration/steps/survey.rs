//! Classifies the old side's streams (the *originals*) as movable, already moved, or blocked.

use super::migration::Migration;
use super::record;
use crate::client::{ConsumerInfo, Side, StreamInfo, is_at_least};
use crate::copy::{PROBE_NAME, configs};
use crate::failure::{Failure, Result, none_if_not_found};
use crate::tasks::{retry, retry_with_warning, try_all};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_api::config::filling::RECORD_NAME;
use trunkline_api::config::{self, AccountLimits, ServerLimits, Storage};
use trunkline_api::consumer_config::{self as consumers, ConfigContext};
use trunkline_api::errors::{REQUIRED_API_LEVEL, STREAM_NOT_FOUND};
use trunkline_configuration::config::duration::GoDuration;

/// The selected streams, classified.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) movable: Vec<Movable>,
    /// Streams whose copies an earlier run opened.
    pub(super) moved: Vec<StreamInfo>,
    /// Stream names, each with the reason why it is blocked.
    pub(super) blocked: Vec<(String, String)>,
    /// Streams that the old side may have lost, and of which the new side has unfinished copies.
    pub(super) orphans: Vec<String>,
    /// Streams that a client deleted, and of which the new side still has unfinished copies.
    pub(super) stale: Vec<String>,
    /// MQTT streams, whose data Trunkline stores in a different format.
    pub(super) mqtt_streams: Vec<String>,
}

pub(super) struct Movable {
    pub(super) original: StreamInfo,
    pub(super) consumers: Vec<ConsumerInfo>,
    /// The unfinished copy on the new side, as read just before the original.
    pub(super) copy: Option<StreamInfo>,
}

impl Movable {
    pub(super) fn migrated_consumers(&self) -> impl Iterator<Item = &ConsumerInfo> {
        self.consumers
            .iter()
            .filter(|consumer| consumer.is_migrated())
    }
}

pub(super) enum StreamStatus {
    Movable(Box<Movable>),
    Moved(Box<StreamInfo>),
    Blocked(String),
    /// Only the unfinished copy is left.
    Orphan,
    /// The old side does not have the stream.
    Absent,
}

/// How far the new side's clock may be ahead of the old side's.
const CLOCK_LEAD_MAX: Duration = Duration::from_secs(5);

pub(super) fn is_mqtt_stream(stream: &str) -> bool {
    stream.starts_with("$MQTT_")
}

/// The movable streams of all accounts. `surveys` has one entry for each of `accounts`.
pub(super) fn movable_streams<'a>(
    accounts: &'a [Migration],
    surveys: &'a [Survey],
) -> impl Iterator<Item = (&'a Migration, &'a Movable)> + Clone {
    accounts
        .iter()
        .zip(surveys)
        .flat_map(|(migration, survey)| {
            survey.movable.iter().map(move |stream| (migration, stream))
        })
}

impl Survey {
    pub(super) async fn collect(migration: &Migration) -> Result<Survey> {
        let mut names: BTreeSet<String> =
            retry(async || migration.sides.old.stream_names().await).await?;
        let copies = unfinished_copies(migration).await?;
        // A cluster that has lost all its data keeps its name, so the identity alone is not enough.
        let has_kept_its_data = migration.sides.old.server.cluster.is_empty()
            || copies.iter().any(|name| names.contains(name));
        let identity = retry(async || migration.sides.old.identity().await).await?;
        let runs = retry(async || record::read(&migration.sides.new).await)
            .await?
            .runs;

        // A missing stream was deleted, rather than lost, if the old side is still the one that the
        // last run saw.
        let was_deleted = |name: &str| {
            let last = runs.iter().rfind(|run| run.selection.selects(name));
            has_kept_its_data && last.is_some_and(|run| run.old_side == identity)
        };

        names.extend(migration.selection.streams.iter().cloned());
        names.extend(copies);
        let mut survey = Survey::default();
        for name in migration.selection.skipped.difference(&names) {
            migration.report.warn(format!(
                "--skip names {name}, which the old side does not have"
            ));
        }

        let selected = names
            .into_iter()
            .filter(|name| migration.selection.selects(name));
        let (mqtt_streams, names): (Vec<_>, Vec<_>) =
            selected.partition(|name| is_mqtt_stream(name));
        survey.mqtt_streams = mqtt_streams;
        let futures = names.iter().map(|name| {
            let was_deleted = was_deleted(name);
            retry(async move || stream_status(migration, name, was_deleted).await)
        });
        for ((status, is_stale), name) in try_all(futures).await?.into_iter().zip(names) {
            if is_stale {
                survey.stale.push(name.clone());
            }
            match status {
                StreamStatus::Movable(movable) => survey.movable.push(*movable),
                StreamStatus::Moved(original) => survey.moved.push(*original),
                StreamStatus::Blocked(reason) => survey.blocked.push((name, reason)),
                StreamStatus::Orphan => survey.orphans.push(name),
                StreamStatus::Absent if migration.selection.streams.contains(&name) => {
                    survey.block(&name, "the old side has no such stream".to_owned());
                }
                StreamStatus::Absent => {}
            }
        }

        let originals = survey.movable.iter().map(|stream| &stream.original);
        let moving =
            originals.map(|original| (original.name().to_owned(), configs::created(original)));
        migration.moving_streams.borrow_mut().extend(moving);

        // The new side's account limits may block further streams.
        let account =
            retry(async || migration.sides.new.request("INFO", &Value::Null).await).await?;
        for stream in std::mem::take(&mut survey.movable) {
            match check_account_limits(migration, &stream, &account) {
                Some(reason) => survey.block(stream.original.name(), reason),
                None => survey.movable.push(stream),
            }
        }
        Ok(survey)
    }

    pub(super) fn block(&mut self, name: &str, reason: String) {
        self.blocked.push((name.to_owned(), reason));
    }

    /// The storage types and replica counts that the account likely allows for the stream of the
    /// migration's record, safest first.
    pub(super) fn storage_options(&self, migration: &Migration) -> Vec<(Storage, i64)> {
        let originals = self
            .movable
            .iter()
            .map(|stream| &stream.original)
            .chain(&self.moved);
        let replicas =
            originals.map(|original| configs::copy_config(original, &migration.sides).num_replicas);
        let replicas = replicas.max().unwrap_or(1).max(1);
        vec![(Storage::File, replicas), (Storage::Memory, replicas)]
    }

    /// Reports the streams that will not be migrated. Returns `true` if none blocks the migration.
    pub(super) fn report(&self, migration: &Migration) -> bool {
        if self
            .movable
            .iter()
            .any(|stream| configs::fence_of(&stream.original).is_some())
        {
            let text =
                "a cut-over was interrupted, so the old side is fenced until --cut-over or --abort";
            migration.report.warn(text);
        }

        for name in &self.mqtt_streams {
            let text =
                "is not migrated. MQTT sessions and retained messages can only be migrated offline";
            migration.report.emit_for_stream("note", name, text);
        }
        for (name, reason) in &self.blocked {
            let text = if migration.selection.streams.is_empty() {
                format!("cannot move: {reason}. Leave it out with --skip {name}")
            } else {
                format!("cannot move: {reason}")
            };
            migration.report.emit_for_stream("blocked", name, text);
        }
        for name in &self.orphans {
            let text = format!(
                "the old side has lost or deleted it, and only its unfinished copy is left. Delete \
                 that with --abort --stream {name}, or keep it with --skip {name}"
            );
            migration.report.emit_for_stream("blocked", name, text);
        }
        self.blocked.is_empty() && self.orphans.is_empty()
    }
}

/// The streams on the new side that any migration is filling.
pub(super) async fn unfinished_copies(migration: &Migration) -> Result<Vec<String>> {
    let mut streams = retry_with_warning(&migration.report, "waiting", async || {
        migration.sides.new.streams().await
    })
    .await?;
    streams.retain(|stream| {
        stream.config.parsed.is_filling() && ![PROBE_NAME, RECORD_NAME].contains(&stream.name())
    });
    Ok(streams
        .iter()
        .map(|stream| stream.name().to_owned())
        .collect())
}

/// Reports excessive clock skew, and returns whether a cut-over is allowed. Each pair has a
/// response from the new side and a later one from the old side, so latency cannot be mistaken for
/// a fast clock.
pub(super) fn report_clock_skew<'a>(
    migration: &Migration,
    info_pairs: impl Iterator<Item = (&'a StreamInfo, &'a StreamInfo)>,
) -> bool {
    let info_pairs = info_pairs.filter(|(_, old)| !old.ts.is_zero());
    let nanos = info_pairs.map(|(new, old)| new.ts.nanos().saturating_sub(old.ts.nanos()));
    let lead = Duration::from_nanos(u64::try_from(nanos.max().unwrap_or(0)).unwrap_or(0));
    if lead > CLOCK_LEAD_MAX {
        let text = format!(
            "The new side's clock is {} ahead of the old side's, so the messages would expire early, \
             and their ids too. Correct the clock that is wrong",
            GoDuration(Duration::from_secs(lead.as_secs())),
        );
        migration.report.emit("blocked", text, json!({}));
    }
    lead <= CLOCK_LEAD_MAX
}

/// Fails unless both sides have JetStream for this user, and the new side supports `STREAM.FILL`.
pub(super) async fn check_sides(old: &Side, new: &Side) -> Result<()> {
    let release = &new.server.trunkline;
    if !new.server.is_trunkline() {
        return Err(Failure::permanent(
            "--to must point to Trunkline, but points to another kind of server",
        ));
    } else if !release.is_empty() && !is_at_least(release, [0, 6]) {
        let text = "the new side needs Trunkline 0.6 or later. For 0.5, use the command of 0.5";
        return Err(Failure::permanent(text));
    }

    for side in [old, new] {
        // Without JetStream there are no responders, and retrying would not help.
        match side.execute("INFO", &Value::Null).await {
            Err(failure) if failure.has_no_responders() => {
                return Err(
                    failure.context("JetStream is off for this user, or has another domain")
                );
            }
            Err(failure) if !failure.is_transient => return Err(failure),
            _ => {}
        }
    }

    // Send a fill request for a stream that does not exist. That detects a missing permission
    // without ending any real fill session.
    let probe_result = new
        .execute("STREAM.FILL.TRUNKLINE_MIGRATE_NONE", &Value::Null)
        .await;
    match probe_result {
        Err(failure)
            if !failure.is_transient
                && !failure.is_api_error(&STREAM_NOT_FOUND)
                && !failure.is_api_error(&REQUIRED_API_LEVEL) =>
        {
            Err(failure)
        }
        _ => Ok(()),
    }
}

/// Classifies a stream. Also returns whether the new side has a *stale* copy, whose original a
/// client deleted. `was_deleted` says whether a missing original counts as deleted rather than
/// lost. If this run has claimed the stream, the function also deletes a stale copy.
pub(super) async fn stream_status(
    migration: &Migration,
    name: &str,
    was_deleted: bool,
) -> Result<(StreamStatus, bool)> {
    let status = async {
        let mut copy = migration.sides.new.stream(name).await?;
        let original = migration.sides.old.stream(name).await?;

        let created = original.as_ref().map(configs::created);
        let is_stale = copy
            .take_if(|copy| {
                was_deleted && copy.config.parsed.is_filling() && Some(copy.created) != created
            })
            .is_some();
        if is_stale && migration.run.has_claimed() {
            migration.sides.delete_copy(name).await?;
            let text = "the old side has deleted it, so its copy is deleted";
            migration.report.emit_for_stream("note", name, text);
        }

        let status = match original {
            Some(original) => classify(migration, original, copy).await?,
            None if copy.is_some_and(|copy| copy.config.parsed.is_filling()) => {
                StreamStatus::Orphan
            }
            None => StreamStatus::Absent,
        };
        Ok((status, is_stale))
    };
    status
        .await
        .map_err(|failure: Failure| failure.context(name))
}

/// Classifies a stream that the old side has. `copy` is the new side's stream of the same name.
async fn classify(
    migration: &Migration,
    original: StreamInfo,
    copy: Option<StreamInfo>,
) -> Result<StreamStatus> {
    if let Some(copy) = &copy {
        let is_filling = copy.config.parsed.is_filling();
        if copy.created != configs::created(&original) {
            let text = if is_filling {
                "the new side has an unfinished copy of another stream of this name, which you \
                 can delete there"
            } else {
                "it exists on the new side"
            };
            return Ok(StreamStatus::Blocked(text.to_owned()));
        }

        if !is_filling {
            if !configs::accepts_publishes(&original) {
                return Ok(StreamStatus::Moved(Box::new(original)));
            }
            return Ok(StreamStatus::Blocked(format!(
                "it was moved earlier, and is accepting publishes on the old side again. The \
                 new side lacks the messages published since; the old stream ends at \
                 sequence {}",
                original.state.last_seq
            )));
        }

        // A cluster recreates a memory stream, empty, after all its servers have restarted.
        if original.state.last_seq == 0 && copy.state.messages > 0 {
            return Ok(StreamStatus::Orphan);
        }
    }

    let mut consumers = Vec::new();
    if original.state.consumer_count > 0 {
        // The stream may be deleted at any time.
        let listed = migration.sides.old.consumers(original.name()).await;
        consumers = none_if_not_found(listed, &STREAM_NOT_FOUND)?.unwrap_or_default();
    }
    Ok(match rejection_reason(migration, &original, &consumers) {
        Some(reason) => StreamStatus::Blocked(reason),
        None => StreamStatus::Movable(Box::new(Movable {
            original,
            consumers,
            copy,
        })),
    })
}

/// Whether this incarnation of the stream is gone from the old side. Another may have its name.
pub(super) async fn is_gone(migration: &Migration, original: &StreamInfo) -> bool {
    let current = migration.sides.old.stream(original.name()).await;
    current.is_ok_and(|current| {
        current.as_ref().map(configs::created) != Some(configs::created(original))
    })
}

/// Returns why the new side's account limits would reject the stream's consumers, if they would.
fn check_account_limits(
    migration: &Migration,
    stream: &Movable,
    account: &Value,
) -> Option<String> {
    let replicas = configs::copy_config(&stream.original, &migration.sides)
        .num_replicas
        .max(1);
    let tier = account["tiers"]
        .get(format!("R{replicas}"))
        .unwrap_or(account);
    let limit = |name: &str| tier["limits"][name].as_i64().filter(|limit| *limit > 0);

    if let Some(max) = limit("max_consumers")
        && stream.migrated_consumers().count() as u64 > max.unsigned_abs()
    {
        return Some(format!(
            "the new side's account allows a stream {max} consumers"
        ));
    }

    let max = limit("max_ack_pending")?;
    let offender = stream
        .migrated_consumers()
        .find(|consumer| consumer.config.parsed.max_ack_pending > max)?;
    Some(format!(
        "its consumer {} has a max_ack_pending of {}, and the new side's account allows {max}",
        offender.name, offender.config.parsed.max_ack_pending
    ))
}

/// Returns why Trunkline would reject the stream or one of its consumers regardless of limits.
fn rejection_reason(
    migration: &Migration,
    original: &StreamInfo,
    consumer_infos: &[ConsumerInfo],
) -> Option<String> {
    if let Some(reason) = &original.config.strict_error {
        return Some(format!("Trunkline lacks one of its settings ({reason})"));
    }

    let account = AccountLimits::default();
    let copy_config = configs::copy_config(original, &migration.sides);
    let stream = match config::check(copy_config, &account, &ServerLimits::default()) {
        Ok(stream) => stream,
        Err(error) => return Some(format!("Trunkline rejects it ({})", error.description)),
    };
    let context = ConfigContext {
        stream: &stream,
        account: &account,
        max_ack_pending: 0,
        max_request_batch: 0,
    };

    consumer_infos
        .iter()
        .filter(|consumer| consumer.is_migrated())
        .find_map(|consumer| {
            let mut config = consumer.config.parsed.clone();
            config.num_replicas = 0;
            let checked = consumers::fill_defaults(&mut config, &context, false);
            let rejection = checked
                .and_then(|()| consumers::check(&config, &context))
                .err();
            let reason = (consumer.config.strict_error.clone())
                .or_else(|| Some(rejection?.description.into()))?;
            Some(format!(
                "Trunkline rejects its consumer {} ({reason})",
                consumer.name
            ))
        })
}
