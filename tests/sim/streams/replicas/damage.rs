//! Runs in which any file of any server is damaged, also in its last write, beside kills and
//! pauses.
//!
//! The rules: no sequence is given twice, an acknowledged message is there or in the list of
//! losses, nothing is lost while each message has a sound copy, and the stream serves again without
//! an operator.

use super::machines::{Run, is_noticed, keeps_its_rules};
use super::plan::{Checked, Mutant, Rule, trace};
use super::server::End;
use crate::chance::{chance, pick, range};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline::base::clock::Now;

#[test]
fn damage_of_one_server_at_a_time_loses_nothing() {
    keeps_its_rules(one_server_is_damaged);
}

#[test]
fn wrong_bits_in_different_messages_of_all_servers_lose_nothing() {
    keeps_its_rules(each_server_has_a_wrong_bit);
}

#[test]
fn damage_of_all_servers_costs_only_listed_messages() {
    keeps_its_rules(all_servers_are_damaged);
}

#[test]
fn a_start_that_takes_damage_for_an_unfinished_write_is_noticed() {
    is_noticed(one_server_is_damaged, Mutant::NoDoubt, Rule::OneHistory);
}

/// The damaged server may be the only one beside a paused leader that has the last messages.
fn one_server_is_damaged(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    for _ in 0..range(&mut story.run.cluster.rngs.faults, 1, 3) {
        let first = story.run.cluster.rngs.faults.below(3) as usize;
        let [victim, absent, keeper] = [0, 1, 2].map(|place| (first + place) % 3);
        story.publish_while_down(absent)?;
        story.end(victim);
        story.damage(victim);
        story.go_on_without(keeper)?;
    }
    story.judge(false)
}

fn each_server_has_a_wrong_bit(run: &mut Run) -> Checked {
    let mut story = Story::begin(run)?;
    story.publish_some(3)?;
    story.run.settle()?;
    let mut payloads: Vec<String> = story.acknowledged.values().cloned().collect();
    for place in 0..3 {
        story.end(place);
        let cluster = &mut story.run.cluster;
        let count = u32::try_from(payloads.len()).expect("few");
        let payload = payloads.swap_remove(cluster.rngs.faults.below(count) as usize);
        let what = cluster.servers[place].store.flip_in(payload.as_bytes());
        trace(cluster.now, || format!("n{place}: {what:?}"));
    }
    let last = story.run.cluster.rngs.faults.below(3) as usize;
    story.go_on_without(last)?;
    story.judge(false)
}

/// One server keeps its catalog, because an operator must choose among damaged ones.
fn all_servers_are_damaged(run: &mut Run) -> Checked {
    run.cluster.continue_without_majority();
    let mut story = Story::begin(run)?;
    for _ in 0..range(&mut story.run.cluster.rngs.faults, 1, 3) {
        let rng = &mut story.run.cluster.rngs.faults;
        let [absent, spared, last] = [0; 3].map(|_| rng.below(3) as usize);
        story.publish_while_down(absent)?;
        for place in 0..3 {
            story.end(place);
            let cluster = &mut story.run.cluster;
            if place != spared {
                story.damage(place);
            } else if chance(&mut cluster.rngs.faults, 70) {
                let what = cluster.servers[place].store.damage_stream("S");
                trace(cluster.now, || format!("n{place}: {what:?}"));
            }
        }
        story.go_on_without(last)?;
    }
    story.judge(true)
}

struct Story<'a> {
    run: &'a mut Run,
    /// The payloads by their sequences.
    acknowledged: BTreeMap<u64, String>,
    /// Makes each payload another one.
    published: u32,
}

impl Story<'_> {
    fn begin(run: &mut Run) -> Checked<Story<'_>> {
        let durability = *pick(&mut run.cluster.rngs.workload, &["flushed", "written"]);
        run.create(json!({"metadata": {"trunkline.durability": durability}}))?;
        Ok(Story {
            run,
            acknowledged: BTreeMap::new(),
            published: 0,
        })
    }

    fn next_payload(&mut self) -> String {
        self.published += 1;
        format!("message-{:04}", self.published)
    }

    fn note(&mut self, sequence: u64, payload: String) -> Checked {
        let is_new = self.acknowledged.insert(sequence, payload).is_none();
        Rule::OneHistory.check(is_new, || format!("{sequence} is given twice"))
    }

    fn publish_some(&mut self, least: u32) -> Checked {
        for _ in 0..range(&mut self.run.cluster.rngs.workload, least, 8) {
            let payload = self.next_payload();
            let ack = self.run.insist("s.0", &payload, |_| true)?;
            self.note(ack["seq"].as_u64().expect("an acknowledgement"), payload)?;
        }
        Ok(())
    }

    /// In most runs, the server misses the last messages. They may still be in the last write.
    fn publish_while_down(&mut self, absent: usize) -> Checked {
        self.publish_some(0)?;
        if chance(&mut self.run.cluster.rngs.faults, 70) {
            self.end(absent);
        }
        self.publish_some(1)?;
        let millis = *pick(&mut self.run.cluster.rngs.clock, &[0, 0, 300, 8_000]);
        self.run.pass(Duration::from_millis(millis))
    }

    fn end(&mut self, place: usize) {
        let cluster = &mut self.run.cluster;
        let how = *pick(&mut cluster.rngs.faults, &[End::Stopped, End::Killed]);
        cluster.servers[place].end(how, cluster.now, &mut cluster.rngs);
        cluster.servers[place].down_until = Now::NEVER;
    }

    fn damage(&mut self, place: usize) {
        let cluster = &mut self.run.cluster;
        let store = &mut cluster.servers[place].store;
        let what = match chance(&mut cluster.rngs.faults, 30) {
            true => store.wal.damage_last_write(),
            false => store.damage(),
        };
        trace(cluster.now, || format!("n{place}: {what:?}"));
        // The member may have forgotten its vote, and its group may begin anew.
        cluster.links.wiretap.has_fork = true;
    }

    /// The others begin, and get publishes for some seconds. Then all faults end.
    fn go_on_without(&mut self, last: usize) -> Checked {
        let cluster = &mut self.run.cluster;
        let was_up = cluster.servers[last].is_up();
        cluster.heal((!was_up).then_some(last));
        cluster.servers[last].paused_until = if was_up { Now::NEVER } else { Now::ZERO };
        let seconds = *pick(&mut cluster.rngs.clock, &[0, 3, 10]);
        let end = cluster.now.after(Duration::from_secs(seconds));
        while self.run.cluster.now < end {
            let payload = self.next_payload();
            let ack = self.run.ask("s.0", &payload)?;
            if let Some(sequence) = ack.and_then(|it| it["seq"].as_u64().filter(|it| *it > 0)) {
                self.note(sequence, payload)?;
            }
            self.run.pass(Duration::from_millis(700))?;
        }
        self.run.cluster.heal(None);
        self.publish_some(1)?;

        self.run.settle()
    }

    /// The scrub begins a minute after a start, with the streams that are some hours old.
    fn await_scrub(&mut self) -> Checked {
        // A stream that moves to another shard may miss a round.
        self.run.cluster.are_streams_moved = false;
        (0..3).for_each(|place| self.end(place));
        self.run.cluster.heal(None);
        self.run.settle()?;
        self.run.set_clocks(&[0, 1, 2], 7 * 3600)?;
        self.run.pass(Duration::from_secs(80))?;
        self.run.settle()
    }

    fn judge(&mut self, may_lose: bool) -> Checked {
        self.await_scrub()?;
        let is_reported = self.run.info(|_| true)?["state"]["lost"]["msgs"][0].is_u64();
        Rule::LossIsReported.check(may_lose || !is_reported, || "a false alarm".to_owned())?;
        self.run.compare_replicas()?;
        let content = self.run.cluster.servers[0].store.content("S");
        let content = content.expect("it has a replica").expect("it is sound");
        for (sequence, payload) in &self.acknowledged {
            let found = content.messages.get(sequence);
            let is_same = found.is_none_or(|it| it == payload.as_bytes());
            Rule::OneHistory.check(is_same, || format!("{sequence} is another message"))?;
            let is_listed = content.losses.gaps().any(|gap| gap.contains(sequence));
            Rule::NothingLost.check(found.is_some() || is_listed && is_reported, || {
                format!("{sequence} is lost, and the list is {:?}", content.losses)
            })?;
        }
        Ok(())
    }
}
