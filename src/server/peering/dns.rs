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
use trunkline_base::clock::MonoTime;
use trunkline_os::clock::Clock;

/// How long a dial waits for a lookup. It then fails, which frees its slot for other dials.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unused result is kept. It exceeds the longest delay between dials, so the next dial
/// finds the result.
const RESULT_TTL: Duration = Duration::from_secs(60);
/// Maximum number of concurrent lookups.
const MAX_THREADS: usize = 128;

/// Maximum number of addresses that a dial tries per name.
const MAX_ADDRESSES: usize = 8;

/// The addresses of a name, or why there are none.
type LookupResult = Result<Vec<SocketAddr>, String>;
/// Yields a value once the lookup thread has finished.
type PendingLookup = watch::Receiver<Option<FinishedLookup>>;

#[derive(Clone, Debug)]
struct FinishedLookup {
    result: LookupResult,
    at: MonoTime,
}

/// The lookups whose results no dial has consumed yet.
#[derive(Debug, Default)]
pub(super) struct DnsResolver(RefCell<BTreeMap<String, PendingLookup>>);

impl DnsResolver {
    /// Resolves `host`, which is a name or an IP address. The result is rotated, so that successive
    /// dials start with different addresses.
    ///
    /// # Errors
    /// Why there is no address, worded as in Go.
    pub(super) async fn resolve(&self, host: &str, port: u16, clock: Clock) -> LookupResult {
        if let Ok(address) = host.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }

        let addresses = self.await_result(host, clock).await;
        let mut addresses = addresses.map_err(|reason| format!("lookup {host}: {reason}"))?;
        addresses.iter_mut().for_each(|entry| entry.set_port(port));

        let rotation = clock.now().nanos().checked_rem(addresses.len() as u64);
        addresses.rotate_left(usize::try_from(rotation.unwrap_or(0)).unwrap_or(0));
        addresses.truncate(MAX_ADDRESSES);
        Ok(addresses)
    }

    async fn await_result(&self, host: &str, clock: Clock) -> LookupResult {
        let mut lookup = self.join_or_start(host, clock)?;
        let waited = timeout(LOOKUP_TIMEOUT, lookup.wait_for(Option::is_some)).await;
        let finished = waited.map_err(|_| "i/o timeout")?;
        let finished = finished.ok().and_then(|finished| finished.clone());

        // Consume the result, unless a newer lookup has replaced it.
        let mut lookups = self.0.borrow_mut();
        if let Some(entry) = lookups.get(host)
            && entry.same_channel(&lookup)
        {
            lookups.remove(host);
        }
        finished.ok_or("the lookup failed")?.result
    }

    fn join_or_start(&self, host: &str, clock: Clock) -> Result<PendingLookup, String> {
        let mut lookups = self.0.borrow_mut();
        let now = clock.now();
        lookups.retain(|_, lookup| match &*lookup.borrow() {
            Some(finished) => now.since(finished.at) < RESULT_TTL,
            None => true,
        });
        if let Some(lookup) = lookups.get(host) {
            return Ok(lookup.clone());
        }

        let running = lookups.values().filter(|entry| entry.borrow().is_none());
        if running.count() >= MAX_THREADS {
            return Err(format!("{MAX_THREADS} other lookups are still pending"));
        }

        let (sender, lookup) = watch::channel(None);
        let name = host.to_owned();
        let thread = std::thread::Builder::new().name("dns".to_owned());
        let spawned = thread.spawn(move || {
            let result = system_lookup(&name);
            let at = clock.now();
            sender.send_replace(Some(FinishedLookup { result, at }));
        });
        spawned.map_err(|error| error.to_string())?;

        lookups.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

fn system_lookup(name: &str) -> LookupResult {
    let hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let entries =
        getaddrinfo(Some(name), None, Some(hints)).map_err(|error| match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => "no such host".to_owned(),
            LookupErrorKind::Again => "the name server failed or did not respond".to_owned(),
            _ => std::io::Error::from(error).to_string(),
        })?;
    Ok(entries.flatten().map(|entry| entry.sockaddr).collect())
}
