//! A mock on loopback of an S3 bucket, and of the services that give credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

/// Short, so that lists have several pages.
const PAGE: usize = 5;
pub(super) const SECRET: &str = "secret-of-the-bucket";

pub(super) struct Mock {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The status and the code for all requests to the bucket.
    pub refusal: Option<(u16, &'static str)>,
    /// Each request, with its body unless that is an object.
    pub requests: Vec<String>,
}

impl Mock {
    pub(super) fn start() -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let mock = Mock {
            address: listener.local_addr().expect("an address"),
            state: Arc::default(),
        };
        let state = Arc::clone(&mock.state);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let (state, mut socket) = (Arc::clone(&state), BufReader::new(socket));
                thread::spawn(move || while serve(&mut socket, &state).is_some() {});
            }
        });
        mock
    }

    /// The mock stalls for as long as the caller holds this.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the mock does not panic")
    }
}

fn serve(socket: &mut BufReader<TcpStream>, state: &Mutex<State>) -> Option<()> {
    let mut head = String::new();
    while socket.read_line(&mut head).ok()? > 2 {}
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    socket.read_exact(&mut body).ok()?;
    let (mut words, mut state) = (head.split(' '), state.lock().ok()?);
    let (method, target) = (words.next()?, words.next()?);
    state
        .requests
        .push(head.clone() + &String::from_utf8_lossy(if method == "POST" { &body } else { b"" }));
    let (status, answer) = match target.strip_prefix("/backups/") {
        Some(name) => state
            .answer(method, name, body)
            .unwrap_or_else(|(status, code)| {
                (
                    status,
                    format!("<Error><Code>{code}</Code><Token>{SECRET}</Token></Error>").into(),
                )
            }),
        None => (200, credentials(target).into()),
    };
    drop(state);
    let head = format!(
        "HTTP/1.1 {status} Status\r\nContent-Length: {}\r\n\r\n",
        answer.len()
    );
    socket
        .get_mut()
        .write_all(&[head.as_bytes(), &answer].concat())
        .ok()
}

impl State {
    fn answer(
        &mut self,
        method: &str,
        name: &str,
        body: Vec<u8>,
    ) -> Result<(u16, Vec<u8>), (u16, &'static str)> {
        self.refusal.map_or(Ok(()), Err)?;
        match (method, name.strip_prefix('?')) {
            ("PUT", _) => self.objects.insert(name.to_owned(), body),
            ("DELETE", _) => self.objects.remove(name),
            (_, Some(query)) => return Ok((200, self.list(&query.replace("%2F", "/")).into())),
            (_, None) => {
                return Ok((
                    200,
                    self.objects.get(name).cloned().ok_or((404, "NoSuchKey"))?,
                ));
            }
        };
        Ok((200, Vec::new()))
    }

    fn list(&self, query: &str) -> String {
        let query: BTreeMap<_, _> = query
            .split('&')
            .filter_map(|it| it.split_once('='))
            .collect();
        let (prefix, after) = (
            query["prefix"],
            query.get("continuation-token").unwrap_or(&""),
        );
        let names = self.objects.keys().filter_map(|name| {
            let slash = name
                .strip_prefix(prefix)?
                .find('/')
                .filter(|_| query.contains_key("delimiter"));
            Some(&name[..slash.map_or(name.len(), |at| prefix.len() + at + 1)])
        });
        let names: BTreeSet<_> = names.filter(|name| name > after).collect();
        let mut page = format!(
            "<ListBucketResult><IsTruncated>{}</IsTruncated>",
            names.len() > PAGE
        );
        page.extend(
            names
                .iter()
                .nth(PAGE - 1)
                .map(|it| format!("<NextContinuationToken>{it}</NextContinuationToken>")),
        );
        page.extend(names.iter().take(PAGE).map(|name| match name.ends_with('/') {
            true => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
            false => format!("<Contents><Key>{name}</Key><LastModified>2027-01-01T00:00:00.000Z</LastModified></Contents>"),
        }));
        page + "</ListBucketResult>"
    }
}

/// The id of the key names the service. They end in a minute, so each request renews them.
fn credentials(target: &str) -> String {
    let end = jiff::Timestamp::now() + std::time::Duration::from_secs(60);
    let json = |id| {
        format!(
            r#"{{"Code":"Success","AccessKeyId":"{id}","SecretAccessKey":"{SECRET}","Token":"token-of-{id}","Expiration":"{end:.0}"}}"#
        )
    };
    match target {
        "/latest/api/token" => "proof".to_owned(),
        "/latest/meta-data/iam/security-credentials/" => "role".to_owned(),
        "/latest/meta-data/iam/security-credentials/role" => json("instance"),
        "/container" => json("container"),
        _ => format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>web_identity</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey>\
             <SessionToken>token-of-web_identity</SessionToken><Expiration>{end:.0}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        ),
    }
}
