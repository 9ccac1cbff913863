//! TLS session resumption. *Once per handshake.*
//!
//! A resuming client presents no certificate: the certificate from the original session applies.
//! rustls would keep resuming a session for hours after that certificate expired, whereas Go falls
//! back to a full handshake and reports why the client is rejected. To match Go, each stored
//! session is prefixed with the expiry time of its certificates.
//!
//! A session can be resumed on any shard, unless its certificate is revoked.

use super::peer::PeerCertificate;
use rustls::server::{ProducesTickets, StoresServerSessions};
use rustls::time_provider::TimeProvider;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// Session storage: tickets held by the client, and a server-side cache.
#[derive(Clone, Debug)]
pub(super) struct SessionStore {
    pub(super) tickets: Arc<dyn ProducesTickets>,
    pub(super) sessions: Arc<dyn StoresServerSessions>,
}

/// Session storage for one handshake with client certificates, which enforces their expiry.
#[derive(Debug)]
pub(super) struct Resumption {
    store: SessionStore,
    clock: Arc<dyn TimeProvider>,
    /// The earliest expiry in the client's chain, in Unix seconds.
    not_after: AtomicI64,
}

impl Resumption {
    pub(super) fn new(store: SessionStore, clock: Arc<dyn TimeProvider>) -> Resumption {
        Resumption {
            store,
            clock,
            not_after: AtomicI64::new(i64::MIN),
        }
    }

    /// Records the expiry of the client's chain.
    pub(super) fn record_expiry(&self, chain: &[PeerCertificate]) {
        let earliest = chain.iter().map(|cert| cert.not_after).min();
        self.not_after.store(earliest.unwrap_or(i64::MIN), Relaxed);
    }

    fn with_expiry(&self, session: &[u8]) -> Vec<u8> {
        let expiry = self.not_after.load(Relaxed).to_be_bytes();
        [&expiry, session].concat()
    }

    /// Strips the expiry prefix from a stored session. Returns `None` if it has expired.
    fn strip_if_valid(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let (expiry, session) = stored.split_first_chunk()?;
        let not_after = i64::from_be_bytes(*expiry);
        let now = self.clock.current_time()?.as_secs();
        if i64::try_from(now).ok()? > not_after {
            return None;
        }
        // The client will get a new ticket for the same certificates, so carry their expiry over.
        self.not_after.store(not_after, Relaxed);
        Some(session.to_vec())
    }
}

impl ProducesTickets for Resumption {
    fn enabled(&self) -> bool {
        self.store.tickets.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.store.tickets.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.store.tickets.encrypt(&self.with_expiry(plain))
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.strip_if_valid(&self.store.tickets.decrypt(cipher)?)
    }
}

impl StoresServerSessions for Resumption {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        self.store.sessions.put(key, self.with_expiry(&value))
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.strip_if_valid(&self.store.sessions.get(key)?)
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.strip_if_valid(&self.store.sessions.take(key)?)
    }

    fn can_cache(&self) -> bool {
        self.store.sessions.can_cache()
    }
}

#[cfg(test)]
mod tests {
    use super::super::acceptor::TlsEnv;
    use super::super::pair::{Purpose, TODAY, TestTlsEnvironment, certificate_params};
    use super::*;
    use rustls::crypto::aws_lc_rs::Ticketer;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::server::ServerSessionMemoryCache;

    #[test]
    fn a_session_ends_with_the_first_certificate_of_its_chain() {
        let mut world = TestTlsEnvironment::new();
        let mut chain = Vec::new();
        for (name, last_year) in [("own", 2027), ("authority", 2026)] {
            let mut params = certificate_params(name, &[]);
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            world.issue_as(name, params, Purpose::Client);
            let text = world.text(&format!("{name}.pem"));
            chain.push(CertificateDer::from_pem_slice(text).expect("a certificate"));
        }
        let store = SessionStore {
            tickets: Ticketer::new().expect("keys"),
            sessions: ServerSessionMemoryCache::new(8),
        };
        let resumption = Resumption::new(store, world.clock());
        resumption.record_expiry(&PeerCertificate::read_all(&chain).expect("two"));
        assert!(resumption.put(b"key".to_vec(), b"session".to_vec()));
        for (today, is_known) in [(TODAY, true), (TODAY + 1, false)] {
            world.set_today(today);
            assert_eq!(resumption.get(b"key").is_some(), is_known);
        }
    }
}
