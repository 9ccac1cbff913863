//! `durability: written`, in runs where messages are acknowledged while the disks stand still. The
//! first two are the cases in which Jepsen saw NATS 2.12.1 lose messages, and its replicas diverge.

use super::machines::{Run, is_noticed, keeps_its_rules};
use super::plan::{Checked, Mutant, Rule};
use super::server::End;
use crate::chance::{pick, range};
use data_encoding::BASE64;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::log::EARLY_SEQUENCES_MAX;

#[test]
fn a_power_cut_of_all_is_reported_and_no_sequence_is_given_again() {
    keeps_its_rules(all_lose_power);
}

#[test]
fn a_kernel_crash_beside_pauses_loses_nothing() {
    keeps_its_rules(one_loses_power);
}

#[test]
fn a_kill_of_all_loses_nothing() {
    keeps_its_rules(all_are_killed);
}

#[test]
fn a_majority_goes_on_after_a_minute_without_the_longest_log() {
    keeps_its_rules(leader_stays_away);
}

#[test]
fn a_start_that_takes_a_power_cut_for_a_kill_is_noticed() {
    is_noticed(all_lose_power, Mutant::SamePageCache, Rule::OneHistory);
    is_noticed(one_loses_power, Mutant::SamePageCache, Rule::OneHistory);
}

#[test]
fn an_ack_before_the_write_is_noticed() {
    is_noticed(all_are_killed, Mutant::AckInMemory, Rule::OneHistory);
}

fn all_lose_power(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    story.publish_without_flush()?;
    story.end(&[0, 1, 2], End::PowerCut);
    // The first leader may end before it has skipped anything.
    for _ in 0..story.run.cluster.rngs.faults.below(4) {
        let rng = &mut story.run.cluster.rngs.faults;
        let (place, micros) = (rng.below(3) as usize, rng.below(8000));
        let how = *pick(rng, &[End::Killed, End::PowerCut]);
        story.await_election()?;
        story.run.pass(Duration::from_micros(micros.into()))?;
        story.end(&[place], how);
    }
    story.judge(true)
}

fn all_are_killed(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    story.publish_without_flush()?;
    story.end(&[0, 1, 2], End::Killed);
    story.judge(false)
}

fn one_loses_power(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    story.leave_messages_with_paused_leader()?;
    story.run.pass(Duration::from_secs(20))?;
    story.judge(false)
}

fn leader_stays_away(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    story.leave_messages_with_paused_leader()?;
    story.run.pass(Duration::from_secs(30))?;
    story.publish()?;
    story.judge(true)
}

struct Story<'a> {
    run: &'a mut Run,
    /// The payloads by their sequences.
    acknowledged: BTreeMap<u64, String>,
    /// The messages up to this one were flushed.
    flushed: u64,
}

impl Story<'_> {
    fn begin(run: &mut Run) -> Checked<Story<'_>> {
        run.create(json!({"metadata": {"trunkline.durability": "written"}}))?;
        // A stream that moves needs a new mark, and so a flush.
        run.cluster.are_streams_moved = false;
        let mut story = Story {
            run,
            acknowledged: BTreeMap::new(),
            flushed: 0,
        };
        // So does the erasure after a replica's first copy.
        story.run.pass(Duration::from_secs(5))?;
        story.publish_and_flush()?;
        Ok(story)
    }

    fn publish(&mut self) -> Checked<u64> {
        let payload = self.acknowledged.len().to_string();
        let sequence = self.run.insist("s.0", &payload, |_| true)?["seq"].as_u64();
        self.note(sequence.expect("an acknowledgement"), payload)
    }

    fn note(&mut self, sequence: u64, payload: String) -> Checked<u64> {
        let is_new = self.acknowledged.insert(sequence, payload).is_none();
        Rule::OneHistory.check(is_new, || format!("{sequence} is given twice"))?;
        Ok(sequence)
    }

    fn publish_and_flush(&mut self) -> Checked {
        for _ in 0..2 {
            self.flushed = self.publish()?;
            self.run.pass(Duration::from_millis(200))?;
        }
        Ok(())
    }

    fn publish_without_flush(&mut self) -> Checked {
        let cluster = &mut self.run.cluster;
        for server in &mut cluster.servers {
            server.stalled_until = Now::NEVER;
        }
        let count = self.acknowledged.len() + range(&mut cluster.rngs.workload, 3, 12) as usize;
        let end = cluster.now.after(Duration::from_secs(1));
        while self.acknowledged.len() < count {
            let is_in_time = self.run.cluster.now < end;
            Rule::Progress.check(is_in_time, || "a publish waits for the disk".to_owned())?;
            let payload = self.acknowledged.len().to_string();
            if let Some(sequence) = self
                .run
                .ask("s.0", &payload)?
                .and_then(|it| it["seq"].as_u64())
            {
                self.note(sequence, payload)?;
            }
        }
        Ok(())
    }

    /// One follower misses some messages, and the other one loses them. These two are a majority.
    /// The leader pauses, and is then killed.
    fn leave_messages_with_paused_leader(&mut self) -> Checked {
        let info = self.run.info(|_| true)?;
        let mut servers = self.run.cluster.servers.iter();
        let leader = servers
            .position(|it| info["cluster"]["leader"] == it.name)
            .expect("a server");
        let (absent, cut) = ((leader + 1) % 3, (leader + 2) % 3);
        self.end(&[absent], End::Killed);
        self.run.cluster.servers[absent].down_until = Now::NEVER;
        self.publish_and_flush()?;
        self.publish_without_flush()?;
        self.end(&[cut], End::PowerCut);
        self.run.cluster.servers[leader].paused_until = Now::NEVER;
        self.run.pass(Duration::from_secs(4))?;
        self.end(&[leader], End::Killed);
        self.run.cluster.servers[leader].down_until = Now::NEVER;
        Ok(())
    }

    /// These servers begin again at once, and all other faults end.
    fn end(&mut self, places: &[usize], how: End) {
        let cluster = &mut self.run.cluster;
        for place in places {
            cluster.servers[*place].end(how, cluster.now, &mut cluster.rngs);
        }
        cluster.heal(None);
    }

    /// Waits for the next leader of any group, but not for long.
    fn await_election(&mut self) -> Checked {
        let elections = |run: &Run| run.cluster.links.wiretap.seen.of("elections");
        let (before, end) = (
            elections(self.run),
            self.run.cluster.now.after(Duration::from_secs(3)),
        );
        while elections(self.run) == before && self.run.cluster.now < end {
            self.run.step()?;
        }
        Ok(())
    }

    fn judge(&mut self, may_lose: bool) -> Checked {
        self.run.cluster.heal(None);
        let next = self.publish()?;
        self.run.settle()?;
        let is_reported = self.run.info(|_| true)?["state"]["lost"]["msgs"][0].is_u64();
        Rule::LossIsReported.check(
            is_reported == may_lose && (next > EARLY_SEQUENCES_MAX) == may_lose,
            || format!("it goes on at {next}, and reports a loss: {is_reported}"),
        )?;
        let mut has_lost = false;
        for (&sequence, payload) in &self.acknowledged {
            let get = json!({"seq": sequence, "next_by_subj": ">"}).to_string();
            let found = &self
                .run
                .insist("$JS.API.STREAM.MSG.GET.S", &get, |_| true)?["message"];
            let is_there = found["seq"] == sequence;
            let is_same = found["data"] == BASE64.encode(payload.as_bytes());
            Rule::OneHistory.check(!is_there || is_same, || found.to_string())?;
            // Only the end of what was not flushed may be lost.
            let is_at_risk =
                may_lose && (self.flushed + 1..EARLY_SEQUENCES_MAX).contains(&sequence);
            let is_right = if is_at_risk {
                !(is_there && has_lost)
            } else {
                is_there
            };
            Rule::NothingLost.check(is_right, || format!("{sequence} is there: {is_there}"))?;
            has_lost |= !is_there;
        }
        self.run.compare_replicas()
    }
}
