//! Streams that move between shards while clients on all shards use them.

use super::{Driven, QUIET, publish, run, settings, shards};
use crate::shard::HostedStream;
use std::time::Duration;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::rng::Rng;

/// Shards with one client each, which subscribes to `in.<shard>`, and the stream `S`.
struct World {
    shards: Vec<Driven>,
    clients: Vec<ConnectionId>,
    stream: HostedStream,
}

impl World {
    fn new(count: u8) -> World {
        let mut shards = shards(count);
        let clients: Vec<_> = shards.iter_mut().map(|shard| shard.join(QUIET)).collect();
        for (index, shard) in shards.iter_mut().enumerate() {
            shard.say(clients[index], &format!("SUB in.{index} 1\r\n"));
        }
        let config = r#"{"name":"S","subjects":["a.*"],"storage":"memory"}"#;
        shards[0].say(clients[0], &publish("$JS.API.STREAM.CREATE.S", "", config));
        run(&mut shards);
        let mut work = (shards.iter_mut()).flat_map(|driven| driven.shard.take_stream_work());
        let (stream, _) = work.next().expect("the stream has worked");
        World {
            shards,
            clients,
            stream,
        }
    }

    /// Runs one turn of one shard, in which its client sends `text`.
    fn turn(&mut self, index: usize, text: &str) {
        for driven in &mut self.shards {
            driven.now = driven.now.after(Duration::from_micros(10));
        }
        let driven = &mut self.shards[index];
        let now = driven.now;
        driven.shard.set_now(now);
        driven
            .shard
            .drain_lanes(|| now.after(Duration::from_nanos(1)));
        driven.shard.receive(self.clients[index], text.as_bytes());
        driven.shard.run_timers();
        driven.shard.run_jobs();
        driven.finish_turn();
    }

    /// Asks every shard to move the stream to shard `to`. Returns whether a move started.
    fn move_to(&mut self, to: u8) -> bool {
        let mut shards = self.shards.iter_mut();
        shards.any(|driven| driven.shard.move_stream(self.stream, ShardId(to)))
    }

    fn settle(&mut self) {
        for _ in 0..4 {
            run(&mut self.shards);
        }
        let mut shards = self.shards.iter();
        assert!(!shards.any(|driven| driven.shard.has_moving_streams()));
    }

    fn heard(&mut self, index: usize) -> String {
        self.shards[index].heard(self.clients[index])
    }

    /// Stores a message, and returns the shard that hosts the stream.
    fn host(&mut self) -> u8 {
        for driven in &mut self.shards {
            driven.shard.take_stream_work();
        }
        self.turn(0, &publish("a.0", "in.0", "where"));
        self.settle();
        assert!(self.heard(0).contains(r#""seq":"#));
        let mut shards = (0..).zip(&mut self.shards);
        let host =
            shards.find_map(|(id, driven)| driven.shard.take_stream_work().pop().map(|_| id));
        host.expect("a shard has the stream")
    }
}

#[test]
fn expensive_each_message_is_stored_once_and_in_order_while_its_stream_moves() {
    for seed in 0..20 {
        let mut rng = Rng::from_seed(seed);
        let count = 2 + rng.below(3);
        let mut world = World::new(u8::try_from(count).expect("few"));
        let config = r#"{"stream_name":"S","config":{"name":"C","deliver_subject":"out"}}"#;
        let create = publish("$JS.API.CONSUMER.CREATE.S.C", "", config);
        // Other subscribers bring each message to every shard.
        for index in 0..count as usize {
            world.turn(index, "SUB a.* 2\r\n");
        }
        world.turn(0, &format!("SUB out 3\r\n{create}"));
        world.settle();
        let mut sent = vec![0; count as usize];
        let mut asked = 0;
        let mut moves = 0;
        for _ in 0..400 {
            let index = rng.below(count) as usize;
            let number = sent[index];
            let mut text = publish(&format!("a.{index}"), "in.0", &format!("{index}:{number}"));
            sent[index] += 1;
            if rng.below(10) == 0 {
                text += &publish("$JS.API.STREAM.INFO.S", "in.0", "");
                asked += 1;
            }
            world.turn(index, &text);
            let to = u8::try_from(rng.below(count)).expect("few");
            moves += u32::from(world.move_to(to));
        }
        world.settle();
        assert!(moves > 3, "seed {seed}: {moves} moves");
        let heard = world.heard(0);
        let mut delivered = vec![0; count as usize];
        let lines: Vec<&str> = heard.lines().collect();
        for pair in lines
            .windows(2)
            .filter(|pair| pair[0].contains(" 3 $JS.ACK."))
        {
            let (index, number) = pair[1].split_once(':').expect("a payload");
            let next = &mut delivered[index.parse::<usize>().expect("a shard")];
            assert_eq!(number, next.to_string(), "seed {seed}");
            *next += 1;
        }
        assert_eq!(delivered, sent, "seed {seed}");
        assert_eq!(
            heard.matches(r#"{"stream":"S","#).count(),
            400,
            "seed {seed}"
        );
        assert_eq!(
            heard.matches(r#""last_seq":"#).count(),
            asked,
            "seed {seed}"
        );
    }
}

#[test]
fn a_pull_that_waits_moves_with_its_stream() {
    let mut world = World::new(3);
    let config = r#"{"stream_name":"S","config":{"name":"C","filter_subject":"a.2"}}"#;
    world.turn(1, &publish("$JS.API.CONSUMER.CREATE.S.C.a.2", "", config));
    world.settle();
    world.turn(1, &publish("$JS.API.CONSUMER.MSG.NEXT.S.C", "in.1", ""));
    for _ in 0..3 {
        let to = (world.host() + 1) % 3;
        assert!(world.move_to(to));
        world.settle();
        assert_eq!(world.host(), to);
    }
    world.turn(2, &publish("a.2", "", "late"));
    world.settle();
    assert!(world.heard(1).ends_with("late\r\n"));
}

#[test]
fn a_stream_stays_if_the_other_shard_takes_none() {
    let stop = |driven: &mut Driven| driven.shard.shut_down_streams();
    let disable = |driven: &mut Driven| driven.shard.reload(settings(false));
    for close in [stop, disable] {
        let mut world = World::new(2);
        let host = world.host();
        close(&mut world.shards[usize::from(1 - host)]);
        assert!(world.move_to(1 - host));
        world.settle();
        assert_eq!(world.host(), host);
    }
}

#[test]
fn a_stream_that_is_about_to_move_can_be_deleted() {
    for delay in 0..12 {
        let mut world = World::new(2);
        let to = 1 - world.host();
        assert!(world.move_to(to));
        for turn in 0..delay {
            world.turn(turn % 2, "");
        }
        world.turn(delay % 2, &publish("$JS.API.STREAM.DELETE.S", "in.0", ""));
        world.settle();
        assert!(world.heard(0).contains(r#""success":true"#), "{delay}");
        world.turn(0, &publish("$JS.API.INFO", "in.0", ""));
        world.settle();
        assert!(world.heard(0).contains(r#""memory":0,"#), "{delay}");
    }
}
