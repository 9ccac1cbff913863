//! With `watch_files`, new certificate files count without a signal. Faulty ones do not, and
//! neither do edits of the configuration file.

use super::tls_carries_everything::join;
use crate::support::actors::{TEST_TIMEOUT, is_served};
use crate::support::{Certificates, Launch, RawClient, Server, wait_until};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::time::Duration;

const WATCH: &str = "watch_files: true, timeout: 20";
const TAKEN: &str = "Reloaded certificate files";
const REJECTED: &str = "Failed to reload certificate files";
const LISTEN: &str = "listen: \"127.0.0.1:-1\"";

fn start(config: &str) -> Server {
    let launch = Launch::trunkline(2).flags(["-ms", "-1"]);
    let started = launch.config_line(config).start();
    started.expect("the server starts")
}

fn in_file(certificates: &Certificates, file: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(certificates.path(file)).expect("a certificate")
}

fn shown_to(mut client: RawClient) -> CertificateDer<'static> {
    let chain = client.tls().peer_certificates().expect("a certificate");
    chain[0].clone().into_owned()
}

/// The certificate of a port that begins with TLS.
fn shown_at(address: SocketAddr, certificates: &Certificates) -> CertificateDer<'static> {
    let mut client = RawClient::connect(address).expect("the server accepts connections");
    let secured = client.secure(&certificates.client(), "localhost");
    secured.expect("the handshake succeeds");
    shown_to(client)
}

/// Waits until the server has taken up files so many times, and new clients get this certificate.
fn await_renewal(server: &Server, certificates: &Certificates, count: usize, file: &str) {
    let wanted = in_file(certificates, file);
    let is_renewed = || {
        server.log().matches(TAKEN).count() >= count
            && shown_to(join(server, &certificates.client())) == wanted
    };
    assert!(wait_until(TEST_TIMEOUT, is_renewed), "{}", server.log());
}

#[test]
fn only_the_watched_blocks_follow_their_files() {
    let certificates = Certificates::create();
    let watched = certificates.block(WATCH);
    let unwatched = certificates.block("timeout: 20");
    let config = format!(
        "{watched}\nhttp_gateway {{ {LISTEN}\n{watched} }}\nwebsocket {{ {LISTEN}\n{unwatched} }}"
    );
    let server = start(&config);
    let first = in_file(&certificates, "server.pem");
    let mut old = join(&server, &certificates.client());
    server.write_config(&format!("max_payload: 10\n{config}"));

    certificates.issue_server("server", "localhost");
    await_renewal(&server, &certificates, 1, "server.pem");
    let next = in_file(&certificates, "server.pem");
    for address in [server.monitor(), server.gateway()] {
        let is_renewed = || shown_at(address, &certificates) == next;
        assert!(wait_until(TEST_TIMEOUT, is_renewed), "{address}");
    }
    assert_eq!(shown_at(server.websocket(), &certificates), first);
    old.publish_and_sync("a", b"more than the new max_payload");
    assert!(server.reloads().is_empty(), "{}", server.log());
}

/// Kubernetes swaps the link to a folder, and certbot the links to the files.
#[test]
fn swapped_links_are_noticed() {
    let certificates = Certificates::create();
    let path = |file: &str| certificates.path(file);
    let link = |name: &str, target: &str| {
        symlink(path(target), path("new")).expect("a link");
        fs::rename(path("new"), path(name)).expect("the link is replaced");
    };
    for folder in ["first", "second", "third"] {
        fs::create_dir(path(folder)).expect("a folder");
        certificates.issue_server(&format!("{folder}/own"), "localhost");
    }
    link("data", "first");
    link("server.pem", "data/own.pem");
    link("server.key", "data/own.key");
    let server = start(&certificates.block(WATCH));

    link("data", "second");
    await_renewal(&server, &certificates, 1, "second/own.pem");
    link("server.pem", "third/own.pem");
    link("server.key", "third/own.key");
    await_renewal(&server, &certificates, 2, "third/own.pem");
}

#[test]
fn a_faulty_pair_is_reported_once_and_not_taken() {
    let certificates = Certificates::create();
    let server = start(&certificates.block(WATCH));
    let first = in_file(&certificates, "server.pem");
    let mut old = join(&server, &certificates.client());
    certificates.issue_server("next", "localhost");
    let text = fs::read(certificates.path("next.pem")).expect("a file");
    for (written, error) in [
        (&text[..text.len() / 2], "is not in PEM format"),
        (&text[..], "does not match the public key"),
    ] {
        // One step, so that the server cannot see an empty file in between.
        certificates.replace("server.pem", written);
        assert!(server.logs_within(error, TEST_TIMEOUT), "{}", server.log());
        assert_eq!(shown_to(join(&server, &certificates.client())), first);
    }
    // The server looks at the files twice more.
    let quiet = old.silence(Duration::from_millis(2500));
    quiet.expect("the connection stays");
    assert_eq!(
        server.log().matches(REJECTED).count(),
        2,
        "{}",
        server.log()
    );

    let key = fs::read(certificates.path("next.key")).expect("a file");
    certificates.replace("server.key", &key);
    await_renewal(&server, &certificates, 1, "next.pem");
    is_served(&mut old).expect("the connection stays");
}
