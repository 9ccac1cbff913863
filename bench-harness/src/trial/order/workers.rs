//! The workers of the per-key ordering trial, each with its own thread and connection. Like the
//! client libraries, a worker pulls again when half of its batch has arrived.

use super::ledger::Ledger;
use super::{Outcome, STREAM};
use crate::load::SingleClient;
use crate::trial::Stage;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// Poll timeout, which bounds how long an idle worker takes to notice the end.
const TICK: Duration = Duration::from_millis(20);
/// Expiry of a pull request: the default of the client libraries.
const EXPIRES_NS: u64 = 30_000_000_000;

pub(super) struct Workers(Vec<Worker>);

struct Worker {
    client: SingleClient,
    /// The subject for pull requests.
    next: String,
    inbox: String,
    batch: u32,
    handler: Duration,
}

impl Workers {
    /// Connects one worker for each of the `consumers`. Handling a message takes `handler`.
    pub(super) fn connect(
        stage: &Stage<'_>,
        consumers: &[String],
        batch: u32,
        handler: Duration,
    ) -> Outcome<Workers> {
        let worker = |(index, consumer): (usize, &String)| -> Outcome<Worker> {
            let inbox = format!("_INBOX.{consumer}.{index}");
            Ok(Worker {
                client: SingleClient::open(&stage.cluster.target, "worker", vec![inbox.clone()])?,
                next: format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{consumer}"),
                inbox,
                batch,
                handler,
            })
        };
        let all: Outcome<_> = consumers.iter().enumerate().map(worker).collect();
        all.map(Workers)
    }

    /// Runs the workers until `meanwhile` returns. Their connections stay open.
    pub(super) fn run_while(
        &mut self,
        ledger: &Ledger,
        meanwhile: impl FnOnce() -> Outcome<()>,
    ) -> Outcome<()> {
        let is_over = &AtomicBool::new(false);
        thread::scope(|scope| {
            for worker in &mut self.0 {
                scope.spawn(move || {
                    if let Err(error) = worker.run(ledger, is_over) {
                        ledger.fail(error.to_string());
                    }
                });
            }
            let outcome = meanwhile();
            is_over.store(true, Relaxed);
            outcome
        })?;
        Ok(ledger.verdict()?)
    }
}

impl Worker {
    fn run(&mut self, ledger: &Ledger, is_over: &AtomicBool) -> Outcome<()> {
        // Messages requested but not yet received.
        let mut missing = 0;
        let mut arrived = Vec::new();
        while !is_over.load(Relaxed) {
            if missing <= self.batch / 2 {
                let count = self.batch - missing;
                let request = format!(r#"{{"batch":{count},"expires":{EXPIRES_NS}}}"#);
                (self.client).publish(self.next.as_bytes(), Some(&self.inbox), request.as_bytes());
                missing = self.batch;
            }
            self.client.turn(TICK, &mut |message| match message.reply {
                Some(reply) => {
                    missing = missing.saturating_sub(1);
                    let begun = ledger.begin(message.subject, message.payload);
                    arrived.push(begun.map(|index| (index, reply.to_vec())));
                }
                None if message.is_no_responders => {
                    arrived.push(Err("the consumer is gone".to_owned()));
                }
                // A status message: the pull request has expired.
                None => missing = 0,
            })?;
            for message in arrived.drain(..) {
                let (index, reply) = message?;
                if !self.handler.is_zero() {
                    thread::sleep(self.handler);
                }
                ledger.finish(index);
                self.client.publish(&reply, None, b"+ACK");
            }
        }
        // This sends the last acks.
        Ok(self.client.turn(Duration::ZERO, &mut |_| {})?)
    }
}
