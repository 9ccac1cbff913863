//! The monitoring port at the start: its address, the lines in the log, and errors.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::get;
use crate::support::{Launch, Server};
use std::net::TcpListener;
use std::process::Stdio;

fn both() -> [Launch; 2] {
    [
        Launch::trunkline(2),
        Launch::nats_server().expect("nats-server is installed"),
    ]
}

fn statuses(server: &Server, pages: &[&str]) -> Vec<u16> {
    let status = |page: &&str| {
        get(server.monitor(), page)
            .expect("the server replies")
            .status
    };
    pages.iter().map(status).collect()
}

#[test]
fn the_log_contains_the_address() {
    for launch in both() {
        let server = launch
            .flags(["-m", "-1"])
            .start()
            .expect("the server starts");
        let line = format!("Starting http monitor on {}", server.monitor());
        assert!(server.logs_within(&line, TEST_TIMEOUT), "{}", server.log());
        let page = get(server.monitor(), "/varz")
            .expect("the server replies")
            .json();
        assert_eq!(
            (&page["http_host"], &page["http_port"]),
            (&"127.0.0.1".into(), &(-1).into())
        );
    }
    for launch in both() {
        let server = launch
            .config_line("http: \"localhost:-1\"")
            .start()
            .expect("the server starts");
        let page = get(server.monitor(), "/varz")
            .expect("the server replies")
            .json();
        assert_eq!(page["http_host"], "localhost");
    }
}

#[test]
fn pages_are_below_the_base_path() {
    for written in ["mon/x", "/mon/x", "/mon//x/"] {
        for launch in both() {
            let server = launch
                .flags(["-m", "-1"])
                .config_line(&format!("http_base_path: \"{written}\""))
                .start()
                .expect("the server starts");
            let pages = [
                "/mon/x",
                "/mon/x/varz",
                "/mon/x/debug/vars",
                "/mon/x/",
                "/varz",
                "/mon",
                "/",
                "/mon/xx/varz",
            ];
            assert_eq!(
                statuses(&server, &pages),
                [200, 200, 200, 404, 404, 404, 404, 404],
                "{written}"
            );
            let page = get(server.monitor(), "/mon/x/varz")
                .expect("the server replies")
                .json();
            assert_eq!(page["http_base_path"], written);
            // The links of the first page include the base path.
            let index = get(server.monitor(), "/mon/x")
                .expect("the server replies")
                .text();
            assert!(index.contains("/mon/x/connz"), "{index}");
        }
    }
}

#[test]
fn links_of_the_first_page_lead_to_pages() {
    let server = Launch::trunkline(2)
        .flags(["-m", "-1", "-n", "<&\">"])
        .start()
        .expect("the server starts");
    let index = get(server.monitor(), "/")
        .expect("the server replies")
        .text();
    assert!(
        index.contains("&lt;&amp;&quot;&gt;") && !index.contains("<&"),
        "{index}"
    );
    let links: Vec<&str> = index
        .split("href=\"/")
        .skip(1)
        .filter_map(|rest| rest.split('"').next())
        .collect();
    assert!(links.len() > 10, "{index}");
    for link in links {
        let status = get(server.monitor(), &format!("/{link}"))
            .expect("the server replies")
            .status;
        assert!(status == 200 || link == "raftz", "{link}: {status}");
    }
}

#[test]
fn the_monitor_is_off_by_default() {
    for launch in both() {
        let server = launch
            .flags(["-m", "0"])
            .start()
            .expect("the server starts");
        assert!(!server.log().contains("monitor"), "{}", server.log());
    }
}

#[test]
fn the_start_fails_if_the_port_is_taken() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("an address").port().to_string();
    for launch in both() {
        let output = launch
            .flags(["-a", "127.0.0.1", "-p", "-1", "-m", &port])
            .command()
            .stdout(Stdio::null())
            .output()
            .expect("the program runs");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{text}");
        let why = format!(
            "[FTL] Can't start monitoring: can't listen to the monitor port: listen tcp 127.0.0.1:{port}: bind: address already in use"
        );
        assert!(text.contains(&why), "{text}");
        assert!(!text.contains("Listening for client connections"), "{text}");
    }
}
