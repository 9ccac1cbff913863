//! Three replicas of a log in memory get each other's frames: late, twice, changed, or not at all.
//! There is no panic and no endless turn.
#![no_main]

#[path = "../../../src/consensus/replica/tests/trio.rs"]
mod trio;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use replica::StateMachine;
use std::time::Duration;
use trio::{Owner, Trio};
use trunkline::consensus::{
    Frame, Group, Identity, Member, Members, Peer, PeerInfo, Peers, replica,
};
use trunkline_log::{Change, Log, RemovalProgress};

#[derive(Arbitrary, Debug)]
enum Operation<'a> {
    /// So many rounds of 20 ms, in which all frames arrive.
    UniformBatch(u8),
    /// Each replica has a turn after so many milliseconds. Its frames wait.
    Turn(u8),
    /// Delivers a frame that waits, with numbers added to some of its bytes.
    Deliver {
        frame: u8,
        additions: Vec<(u8, u8)>,
        stays: bool,
    },
    Lose(u8),
    Garbage {
        to: u8,
        bytes: &'a [u8],
    },
    /// One of the servers, or none.
    CutOff(u8),
    Publish(&'a [u8]),
    Remove {
        sequence: u8,
        erases: bool,
    },
    PutState(u8, &'a [u8]),
    Read,
}

/// Limits the work of one input.
const OPERATIONS_MAX: usize = 200;

struct InMemory(Log);

impl StateMachine for InMemory {
    fn log(&mut self) -> &mut Log {
        &mut self.0
    }

    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        self.0.apply(change)
    }
}

impl Owner for InMemory {}

fn change_leader(trio: &mut Trio<InMemory>, change: impl FnOnce(&mut Log)) {
    if let Some(place) = trio.leader() {
        change(&mut trio.nodes[place].owner.0);
    }
}

fn perform(trio: &mut Trio<InMemory>, operation: Operation<'_>) {
    let waiting = trio.frames.len().max(1);
    match operation {
        Operation::UniformBatch(rounds) => {
            for _ in 0..rounds % 32 {
                trio.run(Duration::from_millis(20));
                while let Some((place, frame)) = trio.frames.pop_front() {
                    trio.deliver(place, &frame);
                }
            }
        }
        Operation::Turn(time) => trio.run(Duration::from_millis(time.into())),
        Operation::Deliver {
            frame,
            additions,
            stays,
        } => {
            let Some((place, mut bytes)) = trio.frames.remove(usize::from(frame) % waiting) else {
                return;
            };
            if stays {
                trio.frames.push_back((place, bytes.clone()));
            }
            for (at, number) in additions {
                let at = usize::from(at) % bytes.len();
                bytes[at] = bytes[at].wrapping_add(number);
            }
            trio.deliver(place, &bytes);
        }
        Operation::Lose(frame) => drop(trio.frames.remove(usize::from(frame) % waiting)),
        Operation::Garbage { to, bytes } => trio.deliver(usize::from(to % 3), bytes),
        Operation::CutOff(place) => {
            trio.cut_off(Some(usize::from(place % 6)).filter(|place| *place < 3));
        }
        Operation::Publish(payload) => change_leader(trio, |log| {
            log.append(&trunkline_log::NewMessage {
                subject: trunkline::subject::Subject::new(b"a").expect("a subject"),
                headers: b"",
                payload,
                time: 1,
            });
        }),
        Operation::Remove { sequence, erases } => change_leader(trio, |log| {
            let how = [
                trunkline_log::RemovalMode::Plain,
                trunkline_log::RemovalMode::Erase,
            ][usize::from(erases)];
            log.remove(sequence.into(), how);
        }),
        Operation::PutState(name, value) => {
            change_leader(trio, |log| log.put_state(&[name], value));
        }
        Operation::Read => change_leader(trio, Log::confirm_leadership),
    }
}

fuzz_target!(|operations: Vec<Operation<'_>>| {
    let owners = [1, 2, 3].map(|seed| InMemory(Log::in_memory(1, seed)));
    let mut trio = Trio::new(owners, 1);
    for operation in operations.into_iter().take(OPERATIONS_MAX) {
        perform(&mut trio, operation);
    }
});
