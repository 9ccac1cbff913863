//! The workers of the per-key ordering trial, each with its own thread and connection. Like the
//! client libraries, a worker pulls again when half of its batch has arrived.

use super::ledger::Ledger;
use super::{STREAM, TrialResult};
use crate::load::SingleClient;
use crate::trial::TrialContext;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// Poll timeout, which bounds how long an idle worker takes to notice the end.
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// Expiry of a pull request: the default of the client libraries.
const EXPIRES_NS: u64 = 30_000_000_000;

pub(super) struct Workers(Vec<Worker>);

struct Worker {
    client: SingleClient,
    /// The subject for pull requests.
    pull_subject: String,
    inbox: String,
    batch: u32,
    handler_time: Duration,
}

impl Workers {
    /// Connects one worker for each of the `consumers`. Handling a message takes `handler_time`.
    pub(super) fn connect(
        context: &TrialContext<'_>,
        consumers: &[String],
        batch: u32,
        handler_time: Duration,
    ) -> TrialResult<Workers> {
        let worker = |(index, consumer): (usize, &String)| -> TrialResult<Worker> {
            let inbox = format!("_INBOX.{consumer}.{index}");
            Ok(Worker {
                client: SingleClient::open(&context.cluster.target, "worker", vec![inbox.clone()])?,
                pull_subject: format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{consumer}"),
                inbox,
                batch,
                handler_time,
            })
        };
        let workers: TrialResult<_> = consumers.iter().enumerate().map(worker).collect();
        workers.map(Workers)
    }

    /// Runs the workers until `driver` returns. Their connections stay open.
    pub(super) fn run_while(
        &mut self,
        ledger: &Ledger,
        driver: impl FnOnce() -> TrialResult<()>,
    ) -> TrialResult<()> {
        let stop = &AtomicBool::new(false);
        thread::scope(|scope| {
            for worker in &mut self.0 {
                scope.spawn(move || {
                    if let Err(error) = worker.run(ledger, stop) {
                        ledger.fail(error.to_string());
                    }
                });
            }
            let outcome = driver();
            stop.store(true, Relaxed);
            outcome
        })?;
        Ok(ledger.verdict()?)
    }
}

impl Worker {
    fn run(&mut self, ledger: &Ledger, stop: &AtomicBool) -> TrialResult<()> {
        // Messages requested but not yet received.
        let mut outstanding = 0;
        let mut arrived = Vec::new();
        while !stop.load(Relaxed) {
            if outstanding <= self.batch / 2 {
                let count = self.batch - outstanding;
                let request = format!(r#"{{"batch":{count},"expires":{EXPIRES_NS}}}"#);
                (self.client).publish(
                    self.pull_subject.as_bytes(),
                    Some(&self.inbox),
                    request.as_bytes(),
                );
                outstanding = self.batch;
            }
            self.client
                .poll_messages(POLL_TIMEOUT, &mut |message| match message.reply {
                    Some(reply) => {
                        outstanding = outstanding.saturating_sub(1);
                        let started = ledger.start(message.subject, message.payload);
                        arrived.push(started.map(|index| (index, reply.to_vec())));
                    }
                    None if message.is_no_responders => {
                        arrived.push(Err("the consumer is gone".to_owned()));
                    }
                    // A status message: the pull request has expired.
                    None => outstanding = 0,
                })?;
            for message in arrived.drain(..) {
                let (index, reply) = message?;
                if !self.handler_time.is_zero() {
                    thread::sleep(self.handler_time);
                }
                ledger.finish(index);
                self.client.publish(&reply, None, b"+ACK");
            }
        }
        // This sends the last acks.
        Ok(self.client.poll_messages(Duration::ZERO, &mut |_| {})?)
    }
}
