//! A rule must catch each deliberate mistake.

use super::ledger::Removed;
use super::mutant::Mutant;
use super::neighbours::bytes_of;
use super::plan::{Plan, Retention};
use super::rules::Rule;
use super::shown::Shown;
use super::world::World;
use trunkline::jetstream::ledger::LostWork;

impl Mutant {
    /// Makes the mistake probable.
    pub(super) fn plan(self, plan: Plan) -> Plan {
        if self == Mutant::None {
            return plan;
        }
        let mut plan = Plan {
            failures: 0,
            lies: 0,
            flips: 0,
            crashes: 3,
            moves: 0,
            silent: 0,
            neighbours: 0,
            gets: 0,
            expires: false,
            floods: false,
            spoils: 0,
            ..plan
        };
        match self {
            Mutant::AnswerBeforeSync => plan.lies = 1,
            Mutant::DeliverBeforeSync => (plan.lies, plan.silent) = (1, 100),
            Mutant::CutAtDamage | Mutant::IgnoreSalt | Mutant::SilentDamage => plan.flips = 1,
            Mutant::HalfBatch => (plan.clients, plan.crashes) = (1, 10),
            Mutant::IndexAsAbsence => plan.gets = 20,
            Mutant::ForgetHost => plan.neighbours = 1,
            Mutant::ExpireSegments => (plan.expires, plan.has_clock_steps) = (true, false),
            Mutant::ReadOn | Mutant::DropInFlood | Mutant::OneQueue => {
                (plan.floods, plan.clients) = (true, 3);
            }
            _ => {}
        }
        if matches!(
            self,
            Mutant::ForgetPurge | Mutant::ForgetRemoval | Mutant::AnswerBeforeSubjects
        ) {
            plan.changes = 15;
        } else {
            plan.changes = 0;
            plan.retention = Retention::Limits;
            (plan.max_messages, plan.max_bytes, plan.max_per_subject) = (None, None, None);
        }
        if self == Mutant::ForgetLosses {
            (plan.max_messages, plan.discards_new, plan.has_clock_steps) = (Some(5), false, false);
        }
        plan
    }
}

impl World {
    /// Changes the ledgers of the consumers.
    pub(super) fn distort_ledgers(&self, shown: &mut Shown) {
        for counts in shown.consumers.values_mut() {
            match self.mutant {
                Mutant::TermAsAck => counts.acknowledged += std::mem::take(&mut counts.terminated),
                Mutant::ForgetLosses if counts.removed.total() + counts.given_up == 0 => {
                    counts.lost = LostWork::default()
                }
                _ => {}
            }
        }
    }

    /// Changes the picture of the stream.
    pub(super) fn distort_picture(&mut self) {
        let mut removals = self.ledger.removals.iter();
        let picture = &mut self.picture;
        match self.mutant {
            Mutant::ForgetRemoval if self.ledger.life.number > 1 => {
                for removal in removals.filter(|removal| removal.has_succeeded) {
                    if let Removed::One(sequence) = removal.what
                        && let Some(seen) = self.ledger.seen.get(&sequence)
                    {
                        picture.messages.insert(sequence, seen.message);
                    }
                }
            }
            Mutant::ForgetPurge if removals.any(|removal| removal.has_succeeded) => {
                let counts = picture.consumers.values_mut();
                counts.for_each(|counts| counts.pending += 1);
            }
            Mutant::ForgetHost => {
                picture.account.bytes -= picture.neighbours.values().map(bytes_of).sum::<u64>();
            }
            Mutant::ExpireSegments => {
                if let Some(Removed::Before(end)) = removals.next().map(|removal| removal.what)
                    && let Some(seen) = self.ledger.seen.get(&(end - 1))
                {
                    picture.messages.insert(end - 1, seen.message);
                }
            }
            _ => {}
        }
    }
}

/// Seeds within which a mutant must be caught.
const SEEDS: u64 = 100;

fn assert_caught(mutant: Mutant, rules: &[Rule]) {
    let mut others = Vec::new();
    for seed in 0..SEEDS {
        let outcome = match std::panic::catch_unwind(|| World::new(seed, mutant).run()) {
            Ok(outcome) => outcome,
            // Forged records can break an invariant of the broker before any rule sees them.
            Err(_) if mutant == Mutant::IgnoreSalt => continue,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        match outcome {
            Ok(_) => {}
            Err(broken) if rules.contains(&broken.rule) => {
                println!("{mutant:?} was caught by seed {seed}: {broken}");
                return;
            }
            Err(broken) => others.push(broken),
        }
    }
    panic!("{mutant:?} went unnoticed by {rules:?}; others said {others:#?}");
}

#[test]
fn an_answer_before_the_sync_is_caught() {
    assert_caught(Mutant::AnswerBeforeSync, &[Rule::Durable]);
}

#[test]
fn a_delivery_before_the_sync_is_caught() {
    assert_caught(Mutant::DeliverBeforeSync, &[Rule::SeenIsDurable]);
}

#[test]
fn a_directory_that_is_not_synced_is_caught() {
    assert_caught(Mutant::NoDirectorySync, &[Rule::Durable, Rule::Changes]);
}

#[test]
fn a_file_that_ends_at_the_first_damage_is_caught() {
    assert_caught(Mutant::CutAtDamage, &[Rule::Damage]);
}

#[test]
fn a_wrong_byte_from_the_disk_is_caught() {
    assert_caught(Mutant::WrongByte, &[Rule::Integrity]);
}

#[test]
fn a_removal_that_is_forgotten_is_caught() {
    assert_caught(Mutant::ForgetRemoval, &[Rule::Removed]);
}

#[test]
fn a_second_answer_is_caught() {
    assert_caught(Mutant::AnswerTwice, &[Rule::Answers]);
}

#[test]
fn a_wrong_number_after_a_purge_is_caught() {
    assert_caught(Mutant::ForgetPurge, &[Rule::Counts]);
}

#[test]
fn a_terminated_message_that_counts_as_acknowledged_is_caught() {
    assert_caught(Mutant::TermAsAck, &[Rule::Accounted]);
}

#[test]
fn lost_work_that_a_restart_forgets_is_caught() {
    assert_caught(Mutant::ForgetLosses, &[Rule::Accounted]);
}

#[test]
fn forgotten_ids_are_caught() {
    assert_caught(Mutant::ForgetIds, &[Rule::Once]);
}

#[test]
fn a_message_that_is_done_too_early_is_caught() {
    assert_caught(Mutant::FloorPastPending, &[Rule::Delivered]);
}

#[test]
fn records_of_another_file_are_caught() {
    assert_caught(Mutant::IgnoreSalt, &[Rule::Damage]);
}

#[test]
fn an_answer_before_the_subjects_are_known_is_caught() {
    assert_caught(Mutant::AnswerBeforeSubjects, &[Rule::Ready]);
}

#[test]
fn half_a_batch_is_caught() {
    assert_caught(Mutant::HalfBatch, &[Rule::Atomic]);
}

#[test]
fn a_message_that_an_index_hides_is_caught() {
    assert_caught(Mutant::IndexAsAbsence, &[Rule::Found]);
}

#[test]
fn an_account_that_leaves_out_a_host_is_caught() {
    assert_caught(Mutant::ForgetHost, &[Rule::Counts]);
}

#[test]
fn a_message_that_outlives_its_age_is_caught() {
    assert_caught(Mutant::ExpireSegments, &[Rule::Removed]);
}

#[test]
fn a_start_that_trusts_an_old_checkpoint_is_caught() {
    assert_caught(
        Mutant::TrustOldCheckpoint,
        &[Rule::Durable, Rule::SeenIsDurable, Rule::Order],
    );
}

#[test]
fn a_stop_without_a_checkpoint_is_caught() {
    assert_caught(Mutant::StopWithoutCheckpoint, &[Rule::Checkpointed]);
}

#[test]
fn damage_that_a_read_keeps_to_itself_is_caught() {
    assert_caught(Mutant::SilentDamage, &[Rule::Damage]);
}

#[test]
fn a_refusal_instead_of_a_pause_is_caught() {
    assert_caught(Mutant::ReadOn, &[Rule::Slowed]);
}

#[test]
fn a_publish_that_a_flood_loses_is_caught() {
    assert_caught(Mutant::DropInFlood, &[Rule::Answers]);
}

#[test]
fn a_stream_that_waits_for_another_one_is_caught() {
    assert_caught(Mutant::OneQueue, &[Rule::Slowed]);
}
