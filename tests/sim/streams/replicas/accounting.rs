//! Compares the ledgers of the leaders with what the clients have sent and heard.
//!
//! Each step has bounds. A new leader begins new counts, so those of two rests are compared only
//! if the leader has stayed. `S` and `K` never lose work. The work queue `L` has a consumer without
//! a worker, so both lose each job beyond [`JOBS_MAX`], whichever server leads.

use super::cluster::Cluster;
use super::ledger::{Ledger, Tally};
use super::plan::{Checked, Mutant, Plan, Rule};
use crate::streams::shown::{Compared, Shown, exactly, total, within};
use trunkline::jetstream::json::Time;
use trunkline::jetstream::ledger::Cause;

/// `max_msgs` of `L`.
pub(super) const JOBS_MAX: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The publishes to `L`.
    pub(super) jobs_sent: u64,
    /// `S` at the last rest.
    rested: Option<(Shown, Tally)>,
    /// `L` at the last rest. All replicas have stored that lost work.
    rested_jobs: Option<Shown>,
}

/// Compares the ledgers of each server that believes it leads the stream. Returns the last ones.
fn compare_leaders(
    plan: &Plan,
    cluster: &Cluster,
    stream: &str,
    compare: impl Fn(&Shown) -> Compared,
) -> Checked<Option<Shown>> {
    let mut last = None;
    for server in &cluster.servers {
        let Some(mut shown) = Shown::of(&server.host, stream) else {
            continue;
        };
        if plan.mutant == Mutant::ForgetLosses {
            for counts in shown.consumers.values_mut() {
                let mut times = counts.lost.all().iter().map(|it| it.last_at);
                if times.all(|at| Time::since_epoch(at) < counts.since) {
                    counts.lost = Default::default();
                }
            }
        }
        compare(&shown).map_err(|text| {
            Rule::Accounted.broken(format!("{stream} on {}: {text}: {shown:?}", server.name))
        })?;
        last = Some(shown);
    }
    Ok(last)
}

/// Compares the leader's ledgers at rest, when a stream must have a leader.
fn compare_leader(
    plan: &Plan,
    cluster: &Cluster,
    stream: &str,
    compare: impl Fn(&Shown) -> Compared,
) -> Checked<Shown> {
    compare_leaders(plan, cluster, stream, compare)?
        .ok_or_else(|| Rule::Accounted.broken(format!("{stream} has no ledger")))
}

impl Accounting {
    /// Checks what holds after each step.
    pub(super) fn check(&self, plan: &Plan, cluster: &Cluster, ledger: &Ledger) -> Checked {
        compare_leaders(plan, cluster, "S", |shown| bound(plan, shown, ledger))?;
        let Some(before) = &self.rested_jobs else {
            return Ok(());
        };

        let most = self.jobs_sent.saturating_sub(JOBS_MAX);
        let compare = |shown: &Shown| {
            within(
                "lost",
                total(&shown.stream.lost),
                total(&before.stream.lost)..=most,
            )?;
            shown.consumers.iter().try_for_each(|(name, counts)| {
                within(
                    "lost by C",
                    total(&counts.lost),
                    total(&before.consumers[name].lost)..=most,
                )
            })
        };
        compare_leaders(plan, cluster, "L", compare).map(drop)
    }

    /// The clients have just read all `held` messages of `S`.
    pub(super) fn check_at_rest(
        &mut self,
        plan: &Plan,
        cluster: &Cluster,
        ledger: &Ledger,
        held: u64,
    ) -> Checked {
        compare_leaders(plan, cluster, "K", |shown| {
            exactly("lost", total(&shown.stream.lost), 0)
        })?;

        let tally = ledger.tally();
        let shown = compare_leader(plan, cluster, "S", |shown| {
            exactly("held", shown.stream.held, held)?;
            match &self.rested {
                Some(before) if before.0.stream.since == shown.stream.since => {
                    compare_growth(plan, before, shown, &tally)
                }
                _ => Ok(()),
            }
        })?;
        self.rested = Some((shown, tally));
        Ok(())
    }

    /// `L` is at rest, and has accepted so many jobs since its creation.
    pub(super) fn check_jobs(&mut self, plan: &Plan, cluster: &Cluster, jobs: u64) -> Checked {
        let lost = jobs.saturating_sub(JOBS_MAX);
        let shown = compare_leader(
            plan,
            cluster,
            "L",
            |Shown {
                 stream, consumers, ..
             }| {
                let consumer = consumers.get("C").ok_or("C has no ledger")?;
                exactly("lost", total(&stream.lost), lost)?;
                exactly("waiting", consumer.waiting, jobs - lost)?;

                // Each earlier leader may have taken its last second from the count.
                let least = match &self.rested_jobs {
                    None => lost,
                    Some(before) if before.stream.since == stream.since => {
                        total(&before.consumers["C"].lost) + lost - total(&before.stream.lost)
                    }
                    Some(before) => total(&before.consumers["C"].lost) + stream.removed.total(),
                };
                within("lost by C", total(&consumer.lost), least..=lost)
            },
        )?;
        self.rested_jobs = Some(shown);
        Ok(())
    }
}

fn bound(
    plan: &Plan,
    Shown {
        stream, consumers, ..
    }: &Shown,
    ledger: &Ledger,
) -> Compared {
    let removed = &stream.removed;
    let doomed = ledger.doomed.len() as u64;
    let released = if plan.is_work_queue {
        removed.of(Cause::Released)
    } else {
        0
    };
    within(
        "publishes",
        stream.accepted + stream.duplicates,
        ..=ledger.publishes,
    )?;
    within("removed", removed.total() - released, ..=doomed)?;
    exactly("lost", total(&stream.lost), 0)?;

    for counts in consumers.values() {
        within(
            "acknowledged",
            counts.acknowledged,
            ..=ledger.acked.len() as u64,
        )?;
        within(
            "terminated",
            counts.terminated,
            ..=ledger.terminated.len() as u64,
        )?;
        within("removed from C", counts.removed.total(), ..=doomed)?;
        exactly("skipped", counts.skipped, 0)?;
        exactly("lost by C", total(&counts.lost), 0)?;
        if !plan.has_dead_letters {
            exactly("given_up", counts.given_up, 0)?;
        }
    }
    Ok(())
}

/// Compares what one leader of `S` has counted between two rests.
fn compare_growth(
    plan: &Plan,
    (before, then): &(Shown, Tally),
    shown: &Shown,
    now: &Tally,
) -> Compared {
    let (accepted, seen) = (
        shown.stream.accepted - before.stream.accepted,
        now.seen - then.seen,
    );
    within("newly accepted", accepted, seen..=seen + now.doomed_unseen)?;

    let both = before.consumers.get("C").zip(shown.consumers.get("C"));
    let (old, new) = both.ok_or("C has no ledger")?;
    exactly("new messages of C", new.messages - old.messages, accepted)?;
    within(
        "new deliveries",
        new.deliveries - old.deliveries,
        now.deliveries - then.deliveries..,
    )?;

    // With dead letters, an ack may come after its message was given up.
    let confirmed = now.confirmed.difference(&then.confirmed).count() as u64;
    let least = if plan.has_dead_letters { 0 } else { confirmed };
    within(
        "newly acknowledged",
        new.acknowledged - old.acknowledged,
        least..=now.acks - then.acks,
    )
}
