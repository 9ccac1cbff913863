//! Worker threads that compare passwords with bcrypt hashes, which is too slow for a shard.
//!
//! - Each source address has its own queue, and the workers serve the queues round robin. So a
//!   flood of guesses delays another client by at most one check.
//! - The queues share one limit. When it is reached, the newest check of the longest queue is
//!   rejected without a comparison. It would have finished too late anyway.
//! - A check whose client has disconnected is skipped, so clients that keep reconnecting do not
//!   lengthen a queue.
//! - Checks of the same password against the same hash share one comparison. So a service that
//!   reconnects with a hundred connections costs only one comparison.
//! - The threads run at low priority, so shards take precedence on their cores.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait; a shard that brings a check finds the lock free or held for some microseconds, once per login"
)]

use super::directive::Directive;
use super::doorbell::Doorbells;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::PASSWORD_CHECKS_MAX;
use trunkline_base::peer_address::OriginKey;
use trunkline_os::machine::scheduler;
use trunkline_os::work_queue::WorkQueue;
use trunkline_routing::auth::{CheckResult, PasswordCheck};

/// The workers' nice value. If a shard and a worker compete for a core, the worker gets a quarter
/// of it. With less, a typical hash would take longer than clients wait for their login.
const NICENESS: i32 = 5;

/// A handle to the workers, which clones share. The workers stop when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct PasswordWorkers {
    queue: Arc<CloseQueueOnDrop>,
}

/// Stops the workers when dropped.
#[derive(Debug)]
struct CloseQueueOnDrop(Arc<Queue>);

impl Drop for CloseQueueOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[derive(Debug)]
struct Job {
    shard: ShardId,
    connection: ConnectionId,
    check: PasswordCheck,
}

type Queue = WorkQueue<PendingChecks>;

/// The pending checks.
#[derive(Debug, Default)]
struct PendingChecks {
    /// The first queue is served next. No queue is empty.
    queues: VecDeque<AddressQueue>,
    /// The total number of checks in all queues.
    count: usize,
    /// Checks that were evicted for lack of capacity, and whose shards have not been notified yet.
    rejected: Vec<Job>,
}

/// The checks from one address, oldest first.
#[derive(Debug)]
struct AddressQueue {
    source: Option<OriginKey>,
    jobs: VecDeque<Job>,
}

/// The next task of a worker.
#[derive(Debug)]
enum Task {
    Compare(Job),
    Reject(Job),
}

impl PasswordWorkers {
    /// Starts `count` workers, but at least one. They inherit the calling thread's CPU affinity.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(count: usize, doorbells: &Doorbells) -> io::Result<PasswordWorkers> {
        let queue = Arc::new(Queue::default());
        let workers = PasswordWorkers {
            queue: Arc::new(CloseQueueOnDrop(Arc::clone(&queue))),
        };
        for index in 0..count.max(1) {
            let doorbells = doorbells.clone();
            let queue = Arc::clone(&queue);
            thread::Builder::new()
                .name(format!("passwords-{index}"))
                .spawn(move || {
                    scheduler::lower_priority(NICENESS);
                    run_worker(&queue, |job, result| report(&doorbells, &job, result));
                })?;
        }
        Ok(workers)
    }

    /// Queues a check, whose result the shard receives as [`Directive::CheckDone`]. Returns `false`
    /// if the queues are full.
    pub(super) fn submit(
        &self,
        shard: ShardId,
        connection: ConnectionId,
        check: PasswordCheck,
    ) -> bool {
        let CloseQueueOnDrop(queue) = &*self.queue;
        let is_queued = queue.lock().work.push(Job {
            shard,
            connection,
            check,
        });
        if is_queued {
            queue.wake_one();
        }
        is_queued
    }
}

impl PendingChecks {
    /// Appends a check to its address's queue. Returns `false` if there is no capacity for it.
    fn push(&mut self, job: Job) -> bool {
        if self.count == PASSWORD_CHECKS_MAX {
            self.drop_abandoned();
        }

        let source = job.check.origin();
        let queue_index = self.queues.iter().position(|queue| queue.source == source);
        if self.count == PASSWORD_CHECKS_MAX {
            let queue_len = queue_index.map_or(0, |index| self.queues[index].jobs.len());
            if !self.evict_one(queue_len) {
                return false;
            }
        }

        self.count += 1;
        match queue_index {
            Some(index) => self.queues[index].jobs.push_back(job),
            None => self.queues.push_back(AddressQueue {
                source,
                jobs: [job].into(),
            }),
        }
        true
    }

    /// Evicts the newest check of the longest queue, to make room in a queue of length `queue_len`.
    /// Returns `false`, without evicting, unless the longest queue has more than `queue_len + 1`
    /// checks.
    fn evict_one(&mut self, queue_len: usize) -> bool {
        if self.rejected.len() == PASSWORD_CHECKS_MAX {
            return false;
        }
        let longest = self.queues.iter_mut().max_by_key(|queue| queue.jobs.len());
        let Some(queue) = longest.filter(|queue| queue.jobs.len() > queue_len + 1) else {
            return false;
        };
        // The queue has more than one check, so it does not become empty.
        self.rejected.extend(queue.jobs.pop_back());
        self.count -= 1;
        true
    }

    fn drop_abandoned(&mut self) {
        self.retain(|job| job.check.has_waiter());
    }

    /// Takes the next task: a pending rejection, or else the next check in round-robin order.
    fn pop(&mut self) -> Option<Task> {
        if let Some(job) = self.rejected.pop() {
            return Some(Task::Reject(job));
        }
        while let Some(mut queue) = self.queues.pop_front() {
            let job = queue.jobs.pop_front();
            if !queue.jobs.is_empty() {
                self.queues.push_back(queue);
            }
            let Some(job) = job else { continue };
            self.count -= 1;
            if job.check.has_waiter() {
                return Some(Task::Compare(job));
            }
        }
        None
    }

    /// Removes all checks that need the same comparison as `check`.
    fn take_identical(&mut self, check: &PasswordCheck) -> Vec<Job> {
        let mut identical = Vec::new();
        for queue in &mut self.queues {
            let (matching, rest): (Vec<Job>, Vec<Job>) = queue
                .jobs
                .drain(..)
                .partition(|job| job.check.is_same_as(check));
            queue.jobs = rest.into();
            identical.extend(matching);
        }
        // Drop the emptied queues, and recount.
        self.retain(|_| true);
        identical
    }

    fn retain(&mut self, keep: impl Fn(&Job) -> bool) {
        for queue in &mut self.queues {
            queue.jobs.retain(&keep);
        }
        self.queues.retain(|queue| !queue.jobs.is_empty());
        self.count = self.queues.iter().map(|queue| queue.jobs.len()).sum();
    }
}

/// Runs checks until the queue is closed. `on_done` receives the result, or `None` if the check was
/// rejected.
fn run_worker(queue: &Queue, mut on_done: impl FnMut(Job, Option<CheckResult>)) {
    while let Some(task) = queue.next(PendingChecks::pop) {
        match task {
            Task::Reject(job) => on_done(job, None),
            Task::Compare(job) => {
                let verified = job.check.run();
                let identical = queue.lock().work.take_identical(&job.check);
                for job in std::iter::once(job).chain(identical) {
                    on_done(job, Some(CheckResult::Password(verified.clone())));
                }
            }
        }
    }
}

fn report(doorbells: &Doorbells, job: &Job, result: Option<CheckResult>) {
    let directive = match result {
        Some(result) => Directive::CheckDone(job.connection, result),
        None => Directive::CheckDropped(job.connection),
    };
    doorbells.send_blocking(job.shard, directive);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use trunkline_base::ids::Slot;
    use trunkline_configuration::config::Options;
    use trunkline_configuration::model::{Auth, ConnectionType, Secret};
    use trunkline_protocols::protocol::connect::ConnectOptions;
    use trunkline_routing::auth::{CheckWaiter, Directory, LoginAttempt, NonceKey, Verdict};

    fn check(given: &str) -> (PasswordCheck, Arc<CheckWaiter>) {
        // The hash is a constant, because two hashes of the same password have different salts.
        let hash = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
        let options = Options {
            auth: Auth::Token(Secret::new(hash)),
            ..Options::default()
        };
        let directory = Directory::new(&options.access(), NonceKey::new([0; 32]));
        let connect = ConnectOptions {
            token: Secret::new(given),
            ..ConnectOptions::default()
        };
        let verdict = directory.authenticate(&LoginAttempt {
            connect: &connect,
            nonce: None,
            connection_type: ConnectionType::Standard,
            certificate: None,
            peer: None,
            address: None,
            now: Duration::ZERO,
        });
        let Verdict::CheckPassword(mut check, _) = verdict else {
            panic!("a hash is compared later");
        };
        let claimant = check.attach_waiter();
        (check, claimant)
    }

    fn connection(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId {
            slot,
            generation: 0,
        }
    }

    /// Queues checks from several addresses, and collects the results in order.
    struct Arrivals {
        queue: CloseQueueOnDrop,
        claimants: Vec<Arc<CheckWaiter>>,
    }

    impl Arrivals {
        fn new() -> Arrivals {
            Arrivals {
                queue: CloseQueueOnDrop(Arc::default()),
                claimants: Vec::new(),
            }
        }

        /// Queues a check. Returns whether it was accepted.
        fn bring(&mut self, slot: u32, from: u8, given: &str) -> bool {
            let (mut check, claimant) = check(given);
            check.set_origin(OriginKey::V4([10, 0, 0, from].into()));
            self.claimants.push(claimant);
            self.queue.0.lock().work.push(Job {
                shard: ShardId(0),
                connection: connection(slot),
                check,
            })
        }

        fn answers(self) -> Vec<(u32, Option<bool>)> {
            let queue = Arc::clone(&self.queue.0);
            drop(self.queue);
            let mut answers = Vec::new();
            run_worker(&queue, |job, result| {
                let is_correct =
                    result.map(|result| matches!(result, CheckResult::Password(Some(_))));
                answers.push((job.connection.slot.0, is_correct));
            });
            assert_eq!(queue.lock().work.count, 0);
            answers
        }
    }

    #[test]
    fn addresses_take_turns() {
        let mut arrivals = Arrivals::new();
        for slot in 0..4 {
            assert!(arrivals.bring(slot, 1, &format!("guess {slot}")));
        }
        assert!(arrivals.bring(10, 2, "secret"));
        assert!(arrivals.bring(20, 3, "secret "));
        assert!(arrivals.bring(11, 2, "secret  "));
        let order: Vec<u32> = arrivals.answers().iter().map(|(slot, _)| *slot).collect();
        assert_eq!(order, [0, 10, 20, 1, 11, 2, 3]);
    }

    #[test]
    fn equal_checks_take_one_comparison() {
        let mut arrivals = Arrivals::new();
        for slot in 0..3 {
            arrivals.bring(slot, 1, "secret");
            arrivals.bring(10 + slot, 1, "guess");
            arrivals.bring(20 + slot, 2, "secret");
        }
        let answers = arrivals.answers();
        // The check that was compared comes first, and then all that are equal to it.
        assert_eq!(answers[0], (0, Some(true)));
        assert!(
            answers[..6]
                .iter()
                .all(|(slot, is_correct)| *is_correct == Some(true) && slot / 10 != 1)
        );
        assert!(
            answers[6..]
                .iter()
                .all(|(slot, is_correct)| *is_correct == Some(false) && slot / 10 == 1)
        );
        assert_eq!(answers.len(), 9);
    }

    #[test]
    fn the_longest_queue_makes_space_and_checks_without_client_are_left_out() {
        let mut arrivals = Arrivals::new();
        let max = u32::try_from(PASSWORD_CHECKS_MAX).expect("a small number");
        for slot in 0..max {
            // The same guess: one comparison answers all of them.
            assert!(arrivals.bring(slot, 1, "guess"), "{slot}");
        }
        assert!(
            !arrivals.bring(max, 1, "guess"),
            "its own queue is the longest"
        );
        assert!(arrivals.bring(1000, 2, "secret"));
        assert!(arrivals.bring(1001, 2, "secret"));
        // Two of the flood's clients disconnect, which frees capacity.
        arrivals.claimants.drain(..2);
        assert!(arrivals.bring(1002, 1, "secret"));
        let answers = arrivals.answers();
        let of = |slot: u32| answers.iter().filter(move |directive| directive.0 == slot);
        assert_eq!(
            of(1000)
                .chain(of(1001))
                .chain(of(1002))
                .filter(|directive| directive.1 == Some(true))
                .count(),
            3
        );
        // The flood's last checks were rejected.
        assert_eq!(answers[..2], [(max - 2, None), (max - 1, None)]);
        assert_eq!((of(0).count(), of(1).count()), (0, 0));
        assert_eq!(answers.len(), PASSWORD_CHECKS_MAX - 2 + 3);
    }

    #[test]
    fn the_answer_comes_as_a_directive() {
        let (doorbells, mailboxes) = Doorbells::new(2).expect("bells");
        let workers = PasswordWorkers::start(2, &doorbells).expect("threads");
        let (right, _waits) = check("secret");
        assert!(workers.submit(ShardId(1), connection(7), right));
        let has_come = (0..3000).any(|_| {
            std::thread::park_timeout(Duration::from_millis(10));
            doorbells.has_mail(ShardId(1))
        });
        assert!(has_come, "no answer within 30 s");
        assert!(matches!(
            mailboxes[1].take(),
            Some(Directive::CheckDone(
                ConnectionId { slot: Slot(7), .. },
                CheckResult::Password(Some(_))
            ))
        ));
    }
}
