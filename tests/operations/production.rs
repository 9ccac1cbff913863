//! The cluster of `docs/operating/production.md` works, and its credentials can be rotated.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::{eventually, require};
use crate::support::{Certificates, ClosedPort, Folder, Launch, RawClient, Server, http};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// The page's servers, with free ports and with files of their own.
struct Site {
    servers: Vec<Server>,
    configs: Vec<String>,
    /// Holds the files that the configuration names.
    folder: Folder,
    _route_ports: [ClosedPort; 3],
}

fn authority() -> Certificates {
    let certificates = Certificates::create();
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    certificates.issue("server", &params);
    certificates
}

fn printed_config() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/operating/production.md");
    let page = fs::read_to_string(path).expect("the page");
    let (_, block) = page.split_once("```conf\n").expect("a configuration");
    block.split_once("```").expect("its end").0.to_owned()
}

/// The content of `passwords.conf`, in which only the password of `web` varies.
fn passwords(of_web: &str) -> String {
    format!("OPERATOR_PASSWORD: p, DEPLOY_PASSWORD: p, WORKER_PASSWORD: p, WEB_PASSWORD: {of_web}")
}

impl Site {
    fn start(certificates: &Certificates) -> Site {
        let folder = Folder::create().expect("a folder");
        let route_ports = [(); 3].map(|()| ClosedPort::reserve());
        let mut shared = printed_config();
        for file in ["server.pem", "server-key.pem", "ca.pem"] {
            let path = folder.path().join(file);
            shared = shared.replace(&format!("{file:?}"), &format!("{path:?}"));
        }
        for (port, number) in route_ports.iter().zip(1..) {
            let address = format!("localhost:{}", port.address().port());
            shared = shared.replace(&format!("n{number}.example.com:6222"), &address);
        }

        let configs = route_ports.iter().zip(1..).map(|(port, number)| {
            let store = folder.path().join(format!("n{number}"));
            shared
                .replace("server_name: n1", &format!("server_name: n{number}"))
                .replace("0.0.0.0:4222", "127.0.0.1:-1")
                .replace("0.0.0.0:6222", &port.address().to_string())
                .replace("8222", "-1")
                .replace("8280", "-1")
                .replace("/var/lib/trunkline", store.to_str().expect("a plain path"))
        });
        let mut site = Site {
            servers: Vec::new(),
            configs: configs.collect(),
            folder,
            _route_ports: route_ports,
        };

        site.trust(&[certificates]);
        site.present(certificates);
        site.servers = Vec::from_iter((0..3).map(|index| site.launch(index, "old")));
        site.await_health();
        site
    }

    fn config(&self, index: usize, web_password: &str) -> String {
        self.configs[index].replace(r#"include "passwords.conf""#, &passwords(web_password))
    }

    fn launch(&self, index: usize, web_password: &str) -> Server {
        let launch = Launch::trunkline(2).listen(&self.config(index, web_password));
        launch.start().expect("the server starts")
    }

    fn reload(&self, web_password: &str) {
        for (index, server) in self.servers.iter().enumerate() {
            assert_eq!(server.reload(&self.config(index, web_password)), Ok(true));
        }
    }

    fn trust(&self, authorities: &[&Certificates]) {
        let read = |authority: &&Certificates| fs::read_to_string(authority.path("ca.pem"));
        let text: Result<String, _> = authorities.iter().map(read).collect();
        fs::write(self.folder.path().join("ca.pem"), text.expect("a CA")).expect("a file");
    }

    fn present(&self, certificates: &Certificates) {
        for (from, to) in [
            ("server.pem", "server.pem"),
            ("server.key", "server-key.pem"),
        ] {
            fs::copy(certificates.path(from), self.folder.path().join(to)).expect("a file");
        }
    }

    fn await_health(&self) {
        for server in &self.servers {
            eventually("the server is healthy", || {
                let page = http::get(server.monitor(), "/healthz?mesh=true").expect("a response");
                require(page.status == 200, page.text())
            });
        }
    }
}

/// Returns the client, and whether its login has succeeded.
fn log_in(server: &Server, authority: &Certificates, login: Value) -> (RawClient, bool) {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT).line().expect("an INFO");
    let handshake = client.secure(&authority.client(), "localhost");
    handshake.expect("a trusted certificate");

    let mut options = login;
    options["verbose"] = false.into();
    let connect = format!("CONNECT {options}\r\n");
    client.send(connect.as_bytes()).expect("the server reads");
    let is_accepted = client.sync().is_ok();
    if is_accepted {
        client.subscribe("_INBOX.test");
    }
    (client, is_accepted)
}

fn request(client: &mut RawClient, subject: &str, body: &str) -> Vec<u8> {
    client.publish(&format!("{subject} _INBOX.test"), body.as_bytes());
    client.message().expect("a response").body
}

/// Returns the code of the response's error, or null.
fn error_of(client: &mut RawClient, subject: &str, body: &Value) -> Value {
    let response = request(client, subject, &body.to_string());
    let response: Value = serde_json::from_slice(&response).expect("JSON");
    response["error"]["code"].clone()
}

#[test]
fn the_printed_cluster_serves_and_rotates_its_credentials() {
    let old_ca = authority();
    let new_ca = authority();
    let mut site = Site::start(&old_ca);
    let user = |name: &str, password: &str| json!({"user": name, "pass": password});
    assert!(!log_in(&site.servers[0], &old_ca, json!({})).1);

    let (mut deploy, _) = log_in(&site.servers[0], &old_ca, user("deploy", "p"));
    let (mut web, _) = log_in(&site.servers[1], &old_ca, user("web", "old"));
    let (mut worker, _) = log_in(&site.servers[2], &old_ca, user("worker", "p"));
    let stream = json!({"name": "ORDERS", "subjects": ["orders.>"], "num_replicas": 3});
    assert!(error_of(&mut deploy, "$JS.API.STREAM.CREATE.ORDERS", &stream).is_null());
    assert!(error_of(&mut web, "orders.new", &json!(1)).is_null());
    assert_eq!(
        error_of(&mut web, "$JS.API.STREAM.PURGE.ORDERS", &json!({})),
        403
    );
    let consumer = json!({"stream_name": "ORDERS", "config": {"durable_name": "c"}});
    assert!(error_of(&mut worker, "$JS.API.CONSUMER.CREATE.ORDERS.c", &consumer).is_null());
    assert_eq!(
        request(&mut worker, "$JS.API.CONSUMER.MSG.NEXT.ORDERS.c", ""),
        b"1"
    );

    site.trust(&[&old_ca, &new_ca]);
    site.reload("[new, old]");
    site.present(&new_ca);
    site.reload("[new, old]");
    assert!(error_of(&mut web, "orders.new", &json!(2)).is_null());
    site.trust(&[&new_ca]);
    site.reload("new");
    assert_eq!(
        request(&mut worker, "$JS.API.CONSUMER.MSG.NEXT.ORDERS.c", ""),
        b"2"
    );

    site.servers[0]
        .stop("INT", TEST_TIMEOUT)
        .expect("the server ends");
    site.servers[0] = site.launch(0, "new");
    site.await_health();
    assert!(!log_in(&site.servers[0], &new_ca, user("web", "old")).1);
    assert!(log_in(&site.servers[0], &new_ca, user("web", "new")).1);
}

#[test]
fn a_certificate_that_the_other_servers_would_reject_is_reported() {
    let warning = "will reject routes with the certificate in";
    let site = Site::start(&authority());
    let file = site.folder.path().join("checked.conf");
    fs::write(&file, site.config(0, "old")).expect("a file");
    let check = || {
        let mut command = Launch::trunkline(2).command();
        let output = command.args(["-t", "-c"]).arg(&file).output();
        let output = output.expect("the check runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(!check().contains(warning));
    assert!(!site.servers[0].log().contains(warning));

    site.present(&authority());
    assert!(check().contains(warning));
    site.reload("old");
    assert!(site.servers[0].logs_within(warning, TEST_TIMEOUT));
}
