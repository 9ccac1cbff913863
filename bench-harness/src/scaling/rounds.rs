//! Runs the clients of a load in rounds, on several threads.
//!
//! Each thread has a group of connections. A message may arrive in another group than the one that
//! sent it, so all threads share one count of completed operations. A round is complete when that
//! count has grown by the load's operations per round. If it stops short, messages were lost.

use super::clients::Client;
use super::workload::Participant;
use crate::load::{Fleet, Settings, Target};
use crate::wire::nats::Nats;
use core_affinity::CoreId;
use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// How long a thread waits for its own connections before it checks the other threads' progress.
const POLL_TIMEOUT: Duration = Duration::from_millis(1);

pub(super) struct Rounds<'a> {
    groups: Vec<Group<'a>>,
    progress: Progress,
    /// The number of rounds that were started.
    started: u64,
    settings: &'a Settings,
}

/// The state that all threads share.
struct Progress {
    operations_per_round: u64,
    completed: AtomicU64,
    /// Set by a thread that fails, so that the others do not wait for its operations.
    has_failed: AtomicBool,
    timeout: Duration,
}

/// The connections of one thread.
struct Group<'a> {
    fleet: Fleet<'a, Nats>,
    clients: Vec<Box<dyn Client>>,
    started: u64,
}

impl<'a> Rounds<'a> {
    /// Connects all clients, and returns once their servers have their subscriptions.
    pub(super) fn connect(
        target: &Target,
        participants: Vec<Participant>,
        operations_per_round: u64,
        settings: &'a Settings,
        stop: &'a AtomicBool,
    ) -> Result<Rounds<'a>, Box<dyn Error>> {
        let half_of_cores = thread::available_parallelism()?.get() / 2;
        let thread_count = settings
            .threads
            .map_or(half_of_cores, |threads| threads as usize)
            .clamp(1, participants.len());
        let mut hands: Vec<Vec<Participant>> = (0..thread_count).map(|_| Vec::new()).collect();
        for (index, participant) in participants.into_iter().enumerate() {
            hands[index % thread_count].push(participant);
        }

        let mut groups = Vec::new();
        for hand in hands {
            let members = hand.iter().map(|participant| &participant.member);
            let fleet = Fleet::open_members(target, members, stop)?;
            let clients = hand.into_iter().map(|participant| participant.client);
            groups.push(Group {
                fleet,
                clients: clients.collect(),
                started: 0,
            });
        }

        Ok(Rounds {
            groups,
            progress: Progress {
                operations_per_round,
                completed: AtomicU64::new(0),
                has_failed: AtomicBool::new(false),
                timeout: settings.timeout,
            },
            started: 0,
            settings,
        })
    }

    /// The number of operations that were completed so far.
    pub(super) fn completed(&self) -> u64 {
        self.progress.completed.load(Relaxed)
    }

    /// Writes the messages of one round, and does not wait for the server.
    pub(super) fn start_one(&mut self) -> Result<(), String> {
        self.started += 1;
        self.on_each_thread(|group, _| group.start_round())
    }

    /// Starts `count` more rounds, with up to `in_flight` at a time, and completes all rounds.
    pub(super) fn run(&mut self, count: u64, in_flight: u64) -> Result<(), String> {
        self.started += count;
        let end = self.started;
        self.on_each_thread(|group, progress| group.run_until(end, in_flight, progress))
    }

    fn on_each_thread(
        &mut self,
        work: impl Fn(&mut Group<'a>, &Progress) -> Result<(), Box<dyn Error>> + Sync,
    ) -> Result<(), String> {
        let progress = &self.progress;
        let work = &work;
        let mut cores = self.settings.pin.iter().cycle();

        thread::scope(|scope| {
            let mut threads = Vec::new();
            for group in &mut self.groups {
                let core = cores.next();
                threads.push(scope.spawn(move || {
                    if let Some(&id) = core
                        && !core_affinity::set_for_current(CoreId { id })
                    {
                        progress.has_failed.store(true, Relaxed);
                        return Err(format!("cannot pin a load thread to core {id}"));
                    }
                    work(group, progress).map_err(|error| {
                        progress.has_failed.store(true, Relaxed);
                        error.to_string()
                    })
                }));
            }

            threads
                .into_iter()
                .try_for_each(|thread| thread.join().expect("a load thread does not panic"))
        })
    }
}

impl Group<'_> {
    fn start_round(&mut self) -> Result<(), Box<dyn Error>> {
        self.started += 1;
        for (index, client) in self.clients.iter_mut().enumerate() {
            self.fleet
                .send(index, |wire, out| client.start_round(wire, out))?;
        }
        Ok(())
    }

    /// Returns once `end` rounds are complete, or another thread has failed.
    fn run_until(
        &mut self,
        end: u64,
        in_flight: u64,
        progress: &Progress,
    ) -> Result<(), Box<dyn Error>> {
        let expected = end * progress.operations_per_round;
        let mut last_completed = 0;
        let mut last_progress = Instant::now();

        while !progress.has_failed.load(Relaxed) {
            let completed = progress.completed.load(Relaxed);
            if completed > expected {
                return Err("more messages arrived than were sent".into());
            }
            if completed == expected {
                // A group that only receives may not have started the last rounds. It has nothing
                // to send in them.
                self.started = end;
                break;
            }

            if completed > last_completed {
                last_completed = completed;
                last_progress = Instant::now();
            } else if last_progress.elapsed() > progress.timeout {
                return Err(format!("only {completed} of {expected} operations completed").into());
            }

            let complete_rounds = completed / progress.operations_per_round;
            while self.started < end.min(complete_rounds + in_flight) {
                self.start_round()?;
            }
            progress.completed.fetch_add(self.receive()?, Relaxed);
        }
        Ok(())
    }

    /// Handles the messages that have arrived. Returns the number of completed operations.
    fn receive(&mut self) -> Result<u64, Box<dyn Error>> {
        let mut completed = 0;
        let mut first_error = None;
        self.fleet
            .poll_and_respond(
                POLL_TIMEOUT,
                &mut |index, message, wire, out| match self.clients[index]
                    .handle_message(message, wire, out)
                {
                    Ok(count) => completed += count,
                    Err(error) => {
                        first_error.get_or_insert(error);
                    }
                },
            )?;

        match first_error {
            Some(error) => Err(error.into()),
            None => Ok(completed),
        }
    }
}
