//! Routes by name, when DNS is slow or silent. Each test has a network and a name server of its
//! own, which needs root.

use crate::links::mesh::{Config, Kind, links, poll};
use crate::support::filter::assert_root;
use crate::support::{Folder, Server, require};
use std::net::UdpSocket;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;
use std::{env, fs};

/// Set in the process that has its own network.
const IS_ISOLATED: &str = "TRUNKLINE_TEST_HAS_OWN_NETWORK";
/// The question of a query begins here.
const QUESTION_AT: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];

/// The first labels of the names whose addresses were asked for.
type Asked = Arc<Mutex<Vec<String>>>;

/// Runs the calling test again, in a process with a loopback network of its own. Its name server
/// answers 127.0.0.1 after `delay`, or never.
fn with_name_server(delay: Option<Duration>, test: impl FnOnce(&Asked)) {
    assert_root();
    if env::var_os(IS_ISOLATED).is_none() {
        let this = thread::current();
        let again = Command::new("unshare")
            .args(["--net", "--mount", "--propagation", "private"])
            .arg(env::current_exe().expect("the program of the tests"))
            .args([
                "--include-ignored",
                "--exact",
                this.name().expect("the name of the test"),
            ])
            .env(IS_ISOLATED, "1")
            .output();
        let again = again.expect("unshare is installed");
        let text = String::from_utf8_lossy(&[again.stdout, again.stderr].concat()).into_owned();
        return assert!(text.contains("ok. 1 passed"), "{text}");
    }
    let folder = Folder::create().expect("a folder");
    run(require("ip"), &["link", "set", "lo", "up"]);
    for (file, text) in [
        (
            "resolv.conf",
            "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n",
        ),
        ("nsswitch.conf", "hosts: files dns\n"),
    ] {
        let own = folder.path().join(file);
        fs::write(&own, text).expect("a file");
        let own = own.to_str().expect("a plain path");
        run("mount", &["--bind", own, &format!("/etc/{file}")]);
    }
    test(&serve_names(delay));
}

fn run(program: &str, arguments: &[&str]) {
    let status = Command::new(program).args(arguments).status();
    assert!(status.expect(program).success(), "{program} {arguments:?}");
}

fn serve_names(delay: Option<Duration>) -> Asked {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:53").expect("the network is this test's"));
    let asked = Asked::default();
    let noted = Arc::clone(&asked);
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            let mut answer = query[..len].to_vec();
            // A response without an error.
            answer[2..4].copy_from_slice(&[0x81, 0x80]);
            if query[len - 4..len - 2] == TYPE_A {
                let label = &query[QUESTION_AT + 1..][..usize::from(query[QUESTION_AT])];
                let label = String::from_utf8_lossy(label).into_owned();
                noted.lock().expect("no panic").push(label);
                // One record: the name of the question, A, IN, no lifetime, four bytes.
                answer[7] = 1;
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1]);
            }
            if let Some(delay) = delay {
                let socket = Arc::clone(&socket);
                thread::spawn(move || {
                    thread::sleep(delay);
                    socket.send_to(&answer, from).expect("the answer leaves");
                });
            }
        }
    });
    asked
}

fn start(name: &str, routes: &[String]) -> Server {
    let routes = format!("routes: {routes:?}");
    Kind::Trunkline(1).start(name, Config::cluster(&routes), &[])
}

fn joins_after(delay: Duration) {
    with_name_server(Some(delay), |_| {
        let seed = start("seed", &[]);
        let route = format!("nats://seed.test:{}", seed.route_port().port());
        let server = start("s", &[route]);
        assert!(poll(|| links(&server).len() == 4), "{}", server.log());
    });
}

#[test]
#[ignore = "needs root"]
fn a_slow_answer_leads_to_a_route() {
    joins_after(Duration::from_millis(2500));
}

#[test]
#[ignore = "needs root"]
fn an_answer_that_is_too_late_for_one_dial_serves_the_next() {
    joins_after(Duration::from_secs(6));
}

#[test]
#[ignore = "needs root"]
fn expensive_silent_names_are_asked_for_once_and_hold_up_no_other_server() {
    with_name_server(None, |asked| {
        let names = ["a", "b", "c", "d", "e"];
        let server = start("s", &names.map(|name| format!("nats://{name}.test:6222")));
        let has_failed = || server.log().matches("Error trying to connect").count() >= names.len();
        assert!(poll(has_failed));
        // Each name is dialled again within a second.
        thread::sleep(Duration::from_millis(1500));
        let mut asked = asked.lock().expect("no panic").clone();
        asked.sort();
        assert_eq!(asked, names);
        assert!(server.log().contains("lookup a.test: i/o timeout"));
        let peer = start("peer", &[format!("nats://{}", server.route_port())]);
        assert!(poll(|| links(&peer).len() == 4), "{}", peer.log());
    });
}
