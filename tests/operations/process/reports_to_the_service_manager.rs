//! The broker informs its service manager when it is ready, reloads, enters lame duck mode and
//! stops. It sends signs of life while every shard works. The test plays the part of systemd with a
//! datagram socket.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{Launch, RawClient};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

on_1_2_and_4_shards!(
    from_ready_to_stopping,
    reloads_are_reported_with_their_result,
    signs_of_life_go_on_under_load_and_in_lame_duck_mode,
    a_missing_service_manager_does_no_harm,
);

struct ServiceManager {
    socket: UnixDatagram,
    path: PathBuf,
}

impl ServiceManager {
    fn listen() -> ServiceManager {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        // The path of a socket is limited to 107 bytes, and test folders may have long paths.
        let name = format!("trunkline-notify-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        drop(fs::remove_file(&path));
        let socket = UnixDatagram::bind(&path).expect("a socket");
        socket
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("a time to wait");
        ServiceManager { socket, path }
    }

    /// A broker with this service manager. `watchdog_usec` is the time limit between two signs of
    /// life.
    fn launch(&self, shards: u32, watchdog_usec: u64) -> Launch {
        let path = self.path.display();
        Launch::trunkline(shards).prelude(&format!(
            "export NOTIFY_SOCKET='{path}' WATCHDOG_USEC={watchdog_usec} WATCHDOG_PID=$$"
        ))
    }

    /// The next message. On a busy machine, a start asks for more time first.
    fn hear(&self) -> String {
        loop {
            let told = self.receive();
            if !told.starts_with("EXTEND_TIMEOUT_USEC=") {
                return told;
            }
        }
    }

    fn receive(&self) -> String {
        let mut bytes = [0; 4096];
        let length = loop {
            match self.socket.recv(&mut bytes) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                received => break received.expect("something is told"),
            }
        };
        String::from_utf8(bytes[..length].to_vec()).expect("valid UTF-8")
    }

    /// The next message other than a sign of life.
    #[track_caller]
    fn hear_news(&self) -> String {
        loop {
            let told = self.hear();
            if told.trim_end() != WELL {
                return told;
            }
        }
    }
}

impl Drop for ServiceManager {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.path));
    }
}

const WELL: &str = "WATCHDOG=1";
/// Without signs of life.
const NONE: u64 = 0;

fn from_ready_to_stopping(shards: u32) {
    let manager = ServiceManager::listen();
    let mut server = manager
        .launch(shards, NONE)
        .start()
        .expect("the server starts");
    let told = manager.hear();
    assert_eq!(told.lines().next(), Some("READY=1"), "{told}");
    drop(server.connect());
    let status = server
        .stop("TERM", TEST_TIMEOUT)
        .expect("the server ends in time");
    assert_eq!(status.code(), Some(0));
    let told = manager.hear();
    assert_eq!(told.lines().next(), Some("STOPPING=1"), "{told}");
    assert!(
        !server.log().contains("service manager"),
        "{}",
        server.log()
    );
}

fn reloads_are_reported_with_their_result(shards: u32) {
    let manager = ServiceManager::listen();
    let server = manager
        .launch(shards, NONE)
        .config_line("max_payload: 1000");
    let server = server.start().expect("the server starts");
    assert!(manager.hear().starts_with("READY=1\n"));
    for (config, taken) in [
        ("max_payload: 2000", true),
        ("max_payload: -", false),
        ("max_payload: 3000", true),
    ] {
        assert_eq!(server.reload(config), Ok(taken), "{}", server.log());
        let told = manager.hear();
        let usec = told.strip_prefix("RELOADING=1\nMONOTONIC_USEC=");
        let usec = usec.and_then(|usec| usec.trim_end().parse::<u64>().ok());
        assert!(usec.is_some_and(|usec| usec > 0), "{told}");
        let told = manager.hear();
        assert!(told.starts_with("READY=1\n"), "{told}");
        assert_eq!(told.contains("rejected"), !taken, "{told}");
    }
}

fn signs_of_life_go_on_under_load_and_in_lame_duck_mode(shards: u32) {
    let manager = ServiceManager::listen();
    let server = manager.launch(shards, 200_000).flags([
        "--lame_duck_duration",
        "30s",
        "--lame_duck_grace_period",
        "20s",
    ]);
    let mut server = server.start().expect("the server starts");
    assert!(manager.hear_news().starts_with("READY=1\n"));
    let mut clients: Vec<RawClient> = (0..8).map(|_| join(server.address())).collect();
    for _ in 0..10 {
        for client in &mut clients {
            client
                .send(&b"PUB flood 2\r\nhi\r\n".repeat(1000))
                .expect("the server reads");
        }
        assert_eq!(manager.hear().trim_end(), WELL);
    }
    server.signal("USR2").expect("the server runs");
    let told = manager.hear_news();
    let lines: Vec<&str> = told.lines().collect();
    assert_eq!(lines[0], "STOPPING=1", "{told}");
    // The duration of lame duck mode, and half a minute.
    assert_eq!(lines[2], "EXTEND_TIMEOUT_USEC=60000000", "{told}");
    for _ in 0..3 {
        assert_eq!(manager.hear().trim_end(), WELL);
    }
    let status = server
        .stop("INT", TEST_TIMEOUT)
        .expect("the server ends in time");
    assert_eq!(status.code(), Some(0));
    assert!(manager.hear_news().starts_with("STOPPING=1\n"));
}

fn a_missing_service_manager_does_no_harm(shards: u32) {
    for (socket, lines) in [("/nonexistent/socket", 2), ("", 0)] {
        let environment = format!("export NOTIFY_SOCKET='{socket}' WATCHDOG_USEC=60000000");
        let server = Launch::trunkline(shards).prelude(&environment).start();
        let mut server = server.expect("the server starts");
        drop(join(server.address()));
        let status = server
            .stop("TERM", TEST_TIMEOUT)
            .expect("the server ends in time");
        assert_eq!(status.code(), Some(0));
        let log = server.log();
        let told = log.matches("Could not inform the service manager: No such file");
        // Ready and stopping.
        assert_eq!(told.count(), lines, "{log}");
    }
}
