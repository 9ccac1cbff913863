//! Resolves the host names of other servers. *Control path.*
//!
//! The system resolver blocks and cannot be cancelled. Each lookup therefore gets its own thread,
//! and nothing else waits for these threads.
//!
//! Invariants
//! - There is at most one lookup per name at a time, however often the name is dialled.
//! - A result that arrives too late for one dial is used by the next. A result is never reused once
//!   a dial has consumed it.

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use trunkline_base::clock::Now;
use trunkline_os::clock::Clock;

/// How long a dial waits for a lookup. It then fails, which frees its slot for other dials.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long an unused result is kept. It exceeds the longest delay between dials, so the next dial
/// finds the result.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// Maximum number of concurrent lookups.
const THREADS_MAX: usize = 128;

/// Maximum number of addresses that a dial tries per name.
const ADDRESSES_MAX: usize = 8;

/// The addresses of a name, or why there are none.
type Found = Result<Vec<SocketAddr>, String>;
/// Yields the result and its time once the lookup thread has finished.
type LookUp = watch::Receiver<Option<(Found, Now)>>;

/// The lookups whose results no dial has consumed yet.
#[derive(Debug, Default)]
pub(super) struct Names(RefCell<BTreeMap<String, LookUp>>);

impl Names {
    /// Resolves `host`, which is a name or an IP address. The result is rotated, so that successive
    /// dials start with different addresses.
    ///
    /// # Errors
    /// Why there is no address, worded as in Go.
    pub(super) async fn resolve(&self, host: &str, port: u16, clock: Clock) -> Found {
        if let Ok(address) = host.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let found = self.await_answer(host, clock).await;
        let mut found = found.map_err(|why| format!("lookup {host}: {why}"))?;
        found.iter_mut().for_each(|one| one.set_port(port));
        let first = clock.now().nanos().checked_rem(found.len() as u64);
        found.rotate_left(usize::try_from(first.unwrap_or(0)).unwrap_or(0));
        found.truncate(ADDRESSES_MAX);
        Ok(found)
    }

    async fn await_answer(&self, host: &str, clock: Clock) -> Found {
        let mut look_up = self.join_or_begin(host, clock)?;
        let answered = timeout(ANSWER_WITHIN, look_up.wait_for(Option::is_some)).await;
        let answer = answered.map_err(|_| "i/o timeout")?;
        let answer = answer.ok().and_then(|answer| answer.clone());
        let mut all = self.0.borrow_mut();
        if all.get(host).is_some_and(|one| one.same_channel(&look_up)) {
            all.remove(host);
        }
        answer.ok_or("the lookup failed")?.0
    }

    fn join_or_begin(&self, host: &str, clock: Clock) -> Result<LookUp, String> {
        let mut all = self.0.borrow_mut();
        let now = clock.now();
        all.retain(|_, look_up| {
            let answer = look_up.borrow();
            answer
                .as_ref()
                .is_none_or(|(_, at)| now.since(*at) < KEPT_FOR)
        });
        if let Some(look_up) = all.get(host) {
            return Ok(look_up.clone());
        }
        if all.values().filter(|one| one.borrow().is_none()).count() >= THREADS_MAX {
            return Err(format!("{THREADS_MAX} other lookups are still pending"));
        }
        let (sender, look_up) = watch::channel(None);
        let name = host.to_owned();
        let thread = std::thread::Builder::new().name("dns".to_owned());
        let started = thread.spawn(move || {
            let found = ask_system(&name);
            sender.send_replace(Some((found, clock.now())));
        });
        started.map_err(|error| error.to_string())?;
        all.insert(host.to_owned(), look_up.clone());
        Ok(look_up)
    }
}

fn ask_system(name: &str) -> Found {
    let hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let all = getaddrinfo(Some(name), None, Some(hints)).map_err(|error| match error.kind() {
        LookupErrorKind::NoName | LookupErrorKind::NoData => "no such host".to_owned(),
        LookupErrorKind::Again => "the name server failed or did not respond".to_owned(),
        _ => std::io::Error::from(error).to_string(),
    })?;
    Ok(all.flatten().map(|one| one.sockaddr).collect())
}
