//! Model-checks the vote among three servers, by exploring every order of events.
//!
//! A heartbeat may be delayed indefinitely or lost, which covers all partitions, pauses and
//! timeouts. Any server may open or withdraw a ballot at any moment, and one server may restart.

use super::ballot::{Ballot, Stage, Voter};
use std::collections::BTreeSet;
use trunkline_consensus::{Peer, is_vote_won};

const SERVERS: usize = 3;
/// Maximum number of ballots that all servers together may open.
const BALLOTS_MAX: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    servers: [Voter; SERVERS],
    /// The last heartbeat that each server has received from each other server.
    heard: [[Option<Voter>; SERVERS]; SERVERS],
    ballots: u8,
    has_restarted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    KeepsPromise,
    ForgetsPromise,
}

impl State {
    fn new() -> State {
        let server = |place: usize| Voter {
            peer: Peer(place as u64),
            boot: 0,
            position: [1, 1, 1].into(),
            ballot: Ballot::default(),
        };
        State {
            servers: std::array::from_fn(server),
            heard: [[None; SERVERS]; SERVERS],
            ballots: 0,
            has_restarted: false,
        }
    }

    /// Whether at most one new group starts, and the old group then has no quorum left.
    fn is_safe(&self) -> bool {
        let ballots = self.servers.map(|it| it.ballot);
        let winners = ballots.iter().filter(|it| it.stage == Stage::Won).count();
        let is_free = |it: &&Ballot| it.stage != Stage::Won && it.promise.is_none();
        winners == 0 || winners == 1 && ballots.iter().filter(is_free).count() <= SERVERS / 2
    }

    fn has_won(&self, place: usize) -> bool {
        let own = &self.servers[place];
        let heard = || self.heard[place].iter().flatten();
        let backs =
            |peer| peer == own.peer || heard().any(|it| it.peer == peer && own.is_backed_by(it));
        let all = self.servers.map(|it| it.peer);
        own.ballot.stage == Stage::Open && is_vote_won(&all, SERVERS, backs)
    }

    fn successors(&self, restart: Restart) -> Vec<State> {
        let mut all = Vec::new();
        let mut add = |change: &dyn Fn(&mut State)| {
            let mut next = *self;
            change(&mut next);
            all.push(next);
        };
        for place in 0..SERVERS {
            if self.ballots < BALLOTS_MAX {
                add(&|it| {
                    it.servers[place].open_ballot();
                    it.ballots += u8::from(it.servers != self.servers);
                });
            }
            add(&|it| it.servers[place].withdraw());
            if self.has_won(place) {
                add(&|it| it.servers[place].ballot.stage = Stage::Won);
            }
            if !self.has_restarted {
                add(&|it| it.restart(place, restart));
            }
            for other in (0..SERVERS).filter(|it| *it != place) {
                add(&|it| it.receive(place, other));
                if let Some(heard) = &self.heard[place][other] {
                    add(&|it| it.servers[place].promise_to(heard));
                    add(&|it| it.servers[place].release_if_abandoned(heard));
                }
            }
        }
        all
    }

    /// Delivers a heartbeat. Keeps only what the receiver can act on, which merges equivalent
    /// states.
    fn receive(&mut self, place: usize, sender: usize) {
        let mut heartbeat = self.servers[sender];
        let receiver = self.servers[place].peer;
        heartbeat
            .ballot
            .promise
            .take_if(|it| it.candidate != receiver);
        if sender < place {
            heartbeat.boot = 0;
            heartbeat.ballot.number = 0;
            heartbeat.ballot.stage = Stage::Closed;
        }
        self.heard[place][sender] = Some(heartbeat);
    }

    fn restart(&mut self, place: usize, restart: Restart) {
        let server = &mut self.servers[place];
        server.withdraw();
        server.boot += 1;
        server.ballot.number = 0;
        server
            .ballot
            .promise
            .take_if(|_| restart == Restart::ForgetsPromise);
        self.heard[place] = [None; SERVERS];
        self.has_restarted = true;
    }
}

/// Returns all reachable states, or an unsafe state as the error.
fn explore(restart: Restart) -> Result<BTreeSet<State>, Box<State>> {
    let mut seen = BTreeSet::from([State::new()]);
    let mut open = vec![State::new()];
    while let Some(state) = open.pop() {
        if !state.is_safe() {
            return Err(Box::new(state));
        }
        let successors = state.successors(restart).into_iter();
        open.extend(successors.filter(|next| *next != state && seen.insert(*next)));
    }
    Ok(seen)
}

#[test]
fn expensive_no_order_of_events_starts_two_groups() {
    let states = explore(Restart::KeepsPromise).expect("every state is safe");
    println!("{} states", states.len());
    for place in 1..SERVERS {
        assert!(
            states
                .iter()
                .any(|it| it.servers[place].ballot.stage == Stage::Won)
        );
    }
}

#[test]
fn a_promise_that_a_restart_forgets_is_unsafe() {
    assert!(explore(Restart::ForgetsPromise).is_err());
}
