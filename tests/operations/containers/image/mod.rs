//! The container image: it runs with the arguments and volumes that users give to nats-server's.

pub(super) mod runtime;

use crate::support::websocket::WebSocket;
use crate::support::{Certificates, wait_until};
use runtime::{Image, Network, PATIENCE, client, local, packaged_words, store_message};
use rustix::process::Signal;
use std::fs;

/// Two containers in turn store one message each.
fn keeps_streams(image: &Image, arguments: &[&str]) {
    for sequence in [1, 2] {
        let mut container = image.run(arguments).ready();
        container.await_health();
        assert_eq!(store_message("file"), sequence);
        container.signal(Signal::TERM);
        assert_eq!(container.exit_code(), Some(0), "{}", container.log());
    }
}

fn rejection(image: &Image, arguments: &[&str]) -> String {
    let mut container = image.run(arguments);
    assert_eq!(container.exit_code(), Some(1), "{}", container.log());
    container.log()
}

#[test]
#[ignore = "needs root"]
fn it_serves_without_arguments_and_without_io_uring() {
    let network = Network::enter();
    let image = Image::build(&network);
    let mut container = image.run(&[]).ready();
    assert!(container.log().contains("epoll"), "{}", container.log());
    let mut client = client();
    client.subscribe("a");
    client.publish("a", b"hello");
    assert_eq!(client.message().expect("a message").body, b"hello");
    WebSocket::join(local(8280), "", r#"{"verbose":false}"#);
    container.await_health();
    for (reloads, name) in ["trunkline", "nats-server", "/nats-server"]
        .iter()
        .enumerate()
    {
        assert_eq!(
            container.exec::<&str>(&[name, "--signal", "reload"]),
            (0, String::new())
        );
        let count = || {
            container
                .log()
                .matches("Reloaded server configuration")
                .count()
        };
        assert!(wait_until(PATIENCE, || count() > reloads));
    }
    container.signal(Signal::TERM);
    assert_eq!(container.exit_code(), Some(0));
}

#[test]
#[ignore = "needs root"]
fn jetstream_alone_stores_where_nats_servers_volume_is() {
    let network = Network::enter();
    let image = Image::build(&network);
    keeps_streams(&image, &["-js"]);
    assert!(image.path("/tmp/nats/jetstream/trunkline").is_file());
}

#[test]
#[ignore = "needs root"]
fn the_service_of_the_compose_file_keeps_its_streams() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.is_read_only = true;
    let arguments = packaged_words("compose.yaml", "command: ");
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    keeps_streams(&image, &arguments);
    let container = image.run(&arguments).ready();
    WebSocket::join(local(8280), "", r#"{"verbose":false}"#);
    drop(container);
    let rejected = rejection(&image, &["-js"]);
    assert!(rejected.contains("Mount a writable volume"), "{rejected}");
}

#[test]
#[ignore = "needs root"]
fn a_user_that_the_platform_chooses_can_store() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.user = "1000680000:0".to_owned();
    keeps_streams(&image, &["nats-server", "-js", "-sd", "/data"]);
    image.run(&["/nats-server", "-js", "-sd", "/data"]).ready();
}

#[test]
#[ignore = "needs root"]
fn any_user_can_store_without_a_volume() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.user = "1000:1000".to_owned();
    keeps_streams(&image, &["-js"]);
}

#[test]
#[ignore = "needs root"]
fn a_file_at_either_path_finds_its_includes_beside_it() {
    let network = Network::enter();
    for folder in ["/", "/etc/nats"] {
        let image = Image::build(&network);
        // A mount at either path ends here.
        let file = image.path("/etc/nats/nats-server.conf");
        fs::write(&file, "include ./name.conf").expect("a file");
        fs::write(image.path(folder).join("name.conf"), "server_name: beside").expect("a file");
        image.run(&[]).await_log("Name:     beside");
    }
}

#[test]
#[ignore = "needs root"]
fn a_signal_finds_the_server_among_other_commands() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.is_in_pod = true;
    for name in ["trunkline", "nats-server"] {
        let container = image.run(&[]).ready();
        let silent = std::net::TcpListener::bind(local(9000)).expect("a port");
        std::thread::scope(|scope| {
            scope.spawn(|| container.exec(&[name, "health", "127.0.0.1:9000"]));
            let _waiting = silent.accept().expect("the other command runs");
            assert_eq!(
                container.exec::<&str>(&[name, "--signal", "reload"]),
                (0, String::new())
            );
        });
        let has_reloaded = || container.log().contains("Reloaded server configuration");
        assert!(wait_until(PATIENCE, has_reloaded), "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_directory_of_another_owner_gets_advice() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.volume("/data", 0, 0o755);
    let arguments = ["-js", "-sd", "/data"];
    for arguments in [&arguments[..], &["-P", "/data/pid"]] {
        let rejected = rejection(&image, arguments);
        for text in [
            "runs as user 65532, but /data belongs to user 0",
            "chown -R 65532:65532",
            "--user 0",
            "fsGroup: 65532",
        ] {
            assert!(rejected.contains(text), "{rejected}");
        }
    }
    let rejected = rejection(&image, &["-P", "pid"]);
    assert!(rejected.contains("but / belongs to user 0"), "{rejected}");
    let own = std::mem::replace(&mut image.user, "0:0".to_owned());
    keeps_streams(&image, &arguments);
    // The store now belongs to root.
    image.user = own;
    let rejected = rejection(&image, &arguments);
    assert!(
        rejected.contains("/data/jetstream belongs to user 0"),
        "{rejected}"
    );
}

#[test]
#[ignore = "needs root"]
fn streams_of_another_owner_get_advice() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    let arguments = ["-js", "-sd", "/data"];
    image.run(&arguments).ready();
    let own = std::mem::replace(&mut image.user, "0:0".to_owned());
    keeps_streams(&image, &arguments);
    image.user = own;
    let container = image.run(&arguments).ready();
    let is_advised = || container.log().contains("belongs to user 0");
    assert!(wait_until(PATIENCE, is_advised), "{}", container.log());
}

#[test]
#[ignore = "needs root"]
fn quit_and_abort_end_the_first_process() {
    let network = Network::enter();
    let image = Image::build(&network);
    for signal in [Signal::QUIT, Signal::ABORT] {
        let mut container = image.run(&[]).ready();
        container.signal(signal);
        assert_eq!(container.exit_code(), Some(2), "{}", container.log());
    }
}

#[test]
#[ignore = "needs root"]
fn the_health_check_finds_the_ports_of_the_server() {
    let network = Network::enter();
    let image = Image::build(&network);
    let certificates = Certificates::create();
    for file in ["server.pem", "server.key"] {
        fs::copy(certificates.path(file), image.path("/etc").join(file)).expect("a file");
    }
    let tls = "tls { cert_file: /etc/server.pem, key_file: /etc/server.key";
    for config in [
        "listen: 127.0.0.2:4333\nauthorization { token: secret }".to_owned(),
        "http: 127.0.0.3:9000\nhttp_base_path: /nats/".to_owned(),
        "unix_socket: /tmp/nats.sock".to_owned(),
        format!("https_port: 9443\n{tls}, verify: true, ca_file: /etc/server.pem }}"),
        format!("{tls}, handshake_first: true }}"),
    ] {
        fs::write(image.path("/etc/nats/nats-server.conf"), &config).expect("a file");
        let container = image.run(&["--config", "nats-server.conf"]).ready();
        container.await_health();
    }
}

#[test]
#[ignore = "needs root"]
fn the_health_check_takes_variables_from_the_server() {
    let network = Network::enter();
    let mut image = Image::build(&network);
    image.variables.push("PORT=4333".to_owned());
    fs::write(image.path("/etc/nats/nats-server.conf"), "port: $PORT").expect("a file");
    let container = image.run(&[]).ready();
    let mut health = container.beside();
    health.args(["env", "-i", "/usr/sbin/chroot", "--userspec", &image.user]);
    let output = health
        .arg(image.path(""))
        .args(["/usr/bin/trunkline", "health"])
        .output();
    assert!(
        output.as_ref().is_ok_and(|it| it.status.success()),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn the_health_check_fails_with_the_reason() {
    let network = Network::enter();
    let image = Image::build(&network);
    let mut container = image.run(&[]).ready();
    let health = |url| container.exec(&["trunkline", "health", url]);
    assert_eq!(health("127.0.0.1:8222"), (0, "ok\n".to_owned()));
    for (url, reason) in [
        ("http://127.0.0.1:8222/healthz?stream=S", "status 400"),
        ("127.0.0.1:8223", "refused"),
        ("--unknown", "unexpected argument"),
    ] {
        let (code, text) = health(url);
        assert!(code == 1 && text.contains(reason), "{url}: {code} {text}");
    }
    let _client = client();
    container.signal(Signal::USR2);
    container.await_log("lame duck mode");
    let is_rejected = || matches!(container.health(), (1, text) if text.contains("status 500"));
    assert!(wait_until(PATIENCE, is_rejected));
}

#[test]
#[ignore = "needs root"]
fn the_health_check_notices_a_hanging_server_without_a_monitoring_port() {
    let network = Network::enter();
    let image = Image::build(&network);
    let container = image.run(&["-p", "4333"]).ready();
    container.await_health();
    container.signal(Signal::STOP);
    let hangs = || matches!(container.health(), (1, text) if text.contains("sends no INFO"));
    assert!(wait_until(PATIENCE, hangs));
}
