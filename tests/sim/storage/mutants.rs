//! A rule must catch each deliberate mistake. Each line names the mistake, its rules, and a plan
//! that makes it probable.

use super::faults::Fault::{self, *};
use super::mutant::Mutant::{self, *};
use super::plan::{Plan, Weather};
use super::rules::{Checked, Rule};
use super::run;
use super::workloads::Workload::{self, *};
use super::world::World;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// A mutant must be caught within so many seeds.
const SEEDS: u64 = 200;

const ENDS: &[Fault] = &[Stop, Kill, PowerCut];
const BREAKDOWNS: &[Fault] = &[Kill, PowerCut, Partition, BrokenLink, Pause, Stepdown];
const SLOWNESS: &[Fault] = &[Pause, StalledDisk, NarrowLink];

/// The servers, the workloads and the faults of a mutant's runs.
#[derive(Clone, Copy)]
struct Setting(usize, &'static [Workload], &'static [Fault]);

pub(super) fn assert_noticed(
    mutant: Mutant,
    rules: &'static [Rule],
    focus: impl Fn(Plan) -> Plan,
    run: impl Fn(&mut World) -> Checked,
) {
    let mut others = Vec::new();
    for seed in 0..SEEDS {
        let mut world = World::new(seed, |plan| focus(Plan { mutant, ..plan }));
        world.stage().judged = Some(rules);
        match catch_unwind(AssertUnwindSafe(|| run(&mut world))) {
            Ok(Err(broken)) if rules.contains(&broken.rule) => {
                return println!(
                    "{mutant:?} was caught by seed {seed}: {:.200}",
                    broken.to_string()
                );
            }
            Ok(outcome) => others.extend(outcome.err().map(|it| it.rule)),
            // A lying disk can break an invariant of the broker before any rule sees it.
            Err(_) => {}
        }
    }
    panic!("{mutant:?} went unnoticed by {rules:?}; other rules were {others:?}");
}

impl Setting {
    fn catches(self, mutant: Mutant, rules: &'static [Rule]) {
        self.catches_with(mutant, rules, |_| {});
    }

    fn catches_with(self, mutant: Mutant, rules: &'static [Rule], change: fn(&mut Plan)) {
        let focus = |plan: Plan| {
            let mut plan = plan.only(self.0, self.1, self.2);
            plan.pace = Duration::from_micros(150);
            change(&mut plan);
            plan
        };
        assert_noticed(mutant, rules, focus, |world| {
            world.block_on(run::run(world.app.clone()))
        });
    }
}

#[test]
fn mistakes_with_the_files_of_a_single_server_are_caught() {
    let cuts = Setting(1, &[Streams], &[PowerCut]);
    cuts.catches(AnswerBeforeSync, &[Rule::Durable]);
    cuts.catches_with(DeliverBeforeSync, &[Rule::SeenIsDurable], |it| {
        it.streams.silent = 100
    });
    cuts.catches(NoDirectorySync, &[Rule::Durable, Rule::Changes]);
    cuts.catches(
        TrustOldCheckpoint,
        &[Rule::Durable, Rule::SeenIsDurable, Rule::OneHistory],
    );
    cuts.catches(StopWithoutCheckpoint, &[Rule::Checkpointed]);
    cuts.catches(KeepFiles, &[Rule::NothingStays]);

    let damage = Setting(1, &[Streams], &[Damage]);
    damage.catches(CutAtDamage, &[Rule::LossIsReported]);
    damage.catches(IgnoreSalt, &[Rule::LossIsReported]);
    damage.catches(SilentDamage, &[Rule::LossIsReported]);
}

#[test]
fn mistakes_of_streams_and_consumers_are_caught() {
    let ends = Setting(1, &[Streams], ENDS);
    ends.catches(WrongByte, &[Rule::Integrity]);
    ends.catches_with(ForgetRemoval, &[Rule::Removed], |it| {
        it.streams.changes = 15
    });
    ends.catches(AnswerTwice, &[Rule::Answered]);
    ends.catches_with(ForgetPurge, &[Rule::Counts], |it| it.streams.changes = 15);
    ends.catches(ForgetIds, &[Rule::Once]);
    ends.catches(FloorPastPending, &[Rule::Delivered]);
    ends.catches_with(HalfBatch, &[Rule::Atomic], |it| it.clients = 1);
    ends.catches_with(IndexAsAbsence, &[Rule::Found], |it| it.streams.gets = 20);
    ends.catches_with(ExpireSegments, &[Rule::Removed], |it| {
        it.streams.expires = true
    });
    Setting(1, &[Catalog], &[]).catches(AnswerBeforeSubjects, &[Rule::Ready]);
}

#[test]
fn mistakes_in_a_flood_are_caught() {
    let floods = |plan: &mut Plan| {
        plan.streams.floods = true;
        plan.clients = 3;
    };
    let calm = Setting(1, &[Streams], &[]);
    calm.catches_with(ReadOn, &[Rule::Slowed], floods);
    calm.catches_with(DropInFlood, &[Rule::Answered], floods);
    calm.catches_with(OneQueue, &[Rule::Slowed], floods);
}

#[test]
fn false_verdicts_are_caught() {
    let loses = |plan: &mut Plan| plan.streams.max_messages = 5;
    Setting(1, &[Catalog], &[]).catches(ForgetHost, &[Rule::Counts]);
    Setting(1, &[Streams], &[]).catches(TermAsAck, &[Rule::Accounted]);
    Setting(1, &[Streams], &[]).catches(FalseAlarm, &[Rule::LossIsReported]);
    Setting(1, &[Streams], ENDS).catches_with(ForgetLosses, &[Rule::Accounted], loses);
    Setting(3, &[Streams], BREAKDOWNS).catches_with(LeaderForgetsLosses, &[Rule::Accounted], loses);
    Setting(3, &[Streams], &[Kill]).catches(AlwaysHealthy, &[Rule::Health]);
}

#[test]
fn mistakes_with_the_files_of_replicas_are_caught() {
    let cuts = Setting(3, &[Streams], &[PowerCut, Partition]);
    cuts.catches(AckAtWritten, &[Rule::Durable, Rule::CommittedStays]);
    cuts.catches(UnwrittenVote, &[Rule::VotesStay]);
    cuts.catches_with(EarlyCompaction, &[Rule::Durable, Rule::Progress], |it| {
        it.payload_max = 30_000
    });
    cuts.catches(
        OldId,
        &[Rule::Durable, Rule::CommittedStays, Rule::OneHistory],
    );
    Setting(3, &[Streams], &[LostDisk, Stepdown])
        .catches(UncommittedCopy, &[Rule::Integrity, Rule::ReplicasAgree]);
}

#[test]
fn stale_answers_of_replicas_are_caught() {
    Setting(3, &[Streams], BREAKDOWNS).catches(IdsSurvive, &[Rule::OneHistory, Rule::Durable]);
    let buckets = Setting(3, &[Buckets], &[Partition]);
    buckets.catches(NoReadIndex, &[Rule::Linearizable]);
    buckets.catches(OrdinaryGets, &[Rule::ConsistentReads]);
    buckets.catches(OwnReadIndex, &[Rule::ConsistentReads]);
}

#[test]
fn mistakes_with_slow_and_full_servers_are_caught() {
    let slow = Setting(3, &[Streams], SLOWNESS);
    let long = |plan: &mut Plan| plan.weather = Weather::LongPauses;
    slow.catches_with(SilentLeader, &[Rule::Answered], long);
    slow.catches_with(FalseRejection, &[Rule::TrueRejections], long);
    slow.catches_with(NoBudget, &[Rule::Budget], |plan| {
        plan.weather = Weather::LongPauses;
        plan.payload_max = 60_000;
    });
    slow.catches_with(HastyDetector, &[Rule::SlowIsNotDead], |it| {
        it.weather = Weather::BriefPauses
    });
    slow.catches_with(FalseRoom, &[Rule::Room], |it| {
        it.weather = Weather::UnequalRoom
    });
}

#[test]
fn mistakes_with_the_order_of_keys_are_caught() {
    let single = Setting(1, &[KeyOrder], ENDS);
    single.catches(NoOrder, &[Rule::OneInFlight]);
    single.catches(KeyIsSubject, &[Rule::OneInFlight]);
    single.catches(NakFrees, &[Rule::OneInFlight]);
    single.catches(OneKey, &[Rule::OthersGoOn]);
    single.catches(SkipsOfKey, &[Rule::NothingSkipped]);
    single.catches(KeyBeforeSync, &[Rule::KeyOrder]);

    let replicated = Setting(3, &[KeyOrder], BREAKDOWNS);
    replicated.catches(NoOrder, &[Rule::OneInFlight]);
    replicated.catches(GoesBack, &[Rule::KeyOrder]);
    replicated.catches(OneKey, &[Rule::OthersGoOn]);
}

#[test]
fn lost_and_repeated_messages_of_devices_are_caught() {
    let calm = Setting(1, &[Mqtt], &[]);
    Setting(1, &[Mqtt], ENDS).catches_with(AnswerBeforeDurable, &[Rule::Delivered], |it| {
        it.devices.usual_qos = 2
    });
    calm.catches(CompleteBeforeRelease, &[Rule::Delivered]);
    calm.catches_with(ForgetIdentifiers, &[Rule::Once], |plan| {
        plan.devices.leaves = 15;
        plan.devices.usual_qos = 2;
    });
    calm.catches(SubackTooEarly, &[Rule::Subscribed]);
    calm.catches(ShareWithAll, &[Rule::OneMember]);
    calm.catches_with(ResendOutOfOrder, &[Rule::Order], |plan| {
        plan.devices.leaves = 5;
        plan.devices.diligence = 5;
    });
    calm.catches(WalkAfterFresh, &[Rule::Retained]);
}

#[test]
fn mistakes_with_the_sessions_of_devices_are_caught() {
    let calm = Setting(1, &[Mqtt], &[]);
    calm.catches(ReuseIdentifier, &[Rule::Identifiers]);
    calm.catches(IgnoreWindow, &[Rule::Identifiers]);
    calm.catches_with(EndlessQueue, &[Rule::Bounded], |it| {
        it.devices.has_short_queues = true
    });
    calm.catches(EvictNotAwaited, &[Rule::OneHolder]);
    Setting(1, &[Mqtt], &[PowerCut]).catches(SessionBeforeSync, &[Rule::Present]);
    calm.catches(ForgetSession, &[Rule::Present]);
    calm.catches(IgnoreGoodbye, &[Rule::Will]);
    calm.catches(ForgetWill, &[Rule::Will]);
    calm.catches(HashMatchesDollar, &[Rule::Wanted]);
    calm.catches(IgnoreNoLocal, &[Rule::Wanted]);
    calm.catches(NothingIsDenied, &[Rule::Permitted]);
}

#[test]
fn a_mistake_in_each_further_workload_is_caught() {
    Setting(1, &[Buckets], &[]).catches(IgnoreTtl, &[Rule::Removed]);
    Setting(3, &[DeadLetters], &[]).catches(LostLetters, &[Rule::DeadLetters]);
    Setting(1, &[Republishing], &[]).catches(RepublishSome, &[Rule::Copied]);
    Setting(1, &[Copies], &[]).catches(SourceSkips, &[Rule::Copied]);
    Setting(1, &[Streaming], ENDS).catches(ForgetDurable, &[Rule::Delivered]);
    Setting(1, &[Backups], &[]).catches(RestoreSkips, &[Rule::Durable]);
    Setting(1, &[Fill], &[]).catches(FillSkips, &[Rule::Durable]);
    Setting(1, &[Archive], &[]).catches(LostSegments, &[Rule::Archived]);
}
