//! A client that is not part of the attack. Once a millisecond it sends itself a message and a
//! `PING`, and measures the time until both have come back. Time in which its thread or its shard
//! waited for a core is recorded separately: on a busy machine that is not the broker's fault.

use crate::support::{Delays, RawClient};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// A bystander, until it is dropped.
#[derive(Debug)]
pub(crate) struct Bystander {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<Vec<RoundTrip>>>>,
}

/// The measurement for one message and one `PONG`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTrip {
    pub(crate) began: Instant,
    pub(crate) took: Duration,
    /// The part in which other programs used the cores.
    pub(crate) lost: Duration,
}

impl RoundTrip {
    /// The time without the lost part.
    pub(crate) fn wait(&self) -> Duration {
        self.took.saturating_sub(self.lost)
    }
}

impl Bystander {
    /// `shard` measures the threads that serve the client.
    pub(crate) fn start(mut client: RawClient, shard: Delays) -> Bystander {
        let stop = Arc::new(AtomicBool::new(false));
        let is_over = Arc::clone(&stop);
        let port = client.local_address().expect("an address").port();
        let subject = format!("bystander.{port}");
        // The subscription belongs to the load before the attack, however late the thread starts.
        client.patience(LONGEST_WAIT).subscribe(&subject);
        let thread = thread::spawn(move || {
            let request = format!("PUB {subject} 2\r\nhi\r\nPING\r\n");
            let delays = shard.with_own();
            let mut trips = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let lost_before = delays.sum();
                let began = Instant::now();
                client.send(request.as_bytes())?;
                let answered = await_both(&mut client);
                let took = began.elapsed();
                let lost = delays.sum().saturating_sub(lost_before);
                trips.push(RoundTrip { began, took, lost });
                if took >= LONGEST_WAIT {
                    break;
                }
                answered?;
                thread::sleep(PAUSE);
            }
            Ok(trips)
        });
        Bystander {
            stop,
            thread: Some(thread),
        }
    }

    /// All its round trips.
    ///
    /// # Errors
    /// The broker has closed its connection.
    pub(crate) fn stop(mut self) -> io::Result<Vec<RoundTrip>> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("it is stopped once");
        thread.join().expect("a bystander does not panic")
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn await_both(client: &mut RawClient) -> io::Result<()> {
    let mut has_message = false;
    let mut has_pong = false;
    while !has_message || !has_pong {
        match &client.line()?[..] {
            b"hi\r\n" => has_message = true,
            b"PONG\r\n" => has_pong = true,
            _ => {}
        }
    }
    Ok(())
}

const PAUSE: Duration = Duration::from_millis(1);
/// A bystander gives up after this time, which counts as its wait.
pub(crate) const LONGEST_WAIT: Duration = Duration::from_secs(20);
