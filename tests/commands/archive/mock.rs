//! A mock on loopback of an S3 bucket, and of the services that give credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// Short, so that lists have several pages.
const PAGE: usize = 5;
pub(super) const SECRET: &str = "secret-of-the-bucket";

type Rejection = (u16, &'static str);

pub(super) struct Mock {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

/// Another address of the same bucket, which can be cut off alone.
pub(super) struct Gate {
    pub address: SocketAddr,
    is_cut: Arc<AtomicBool>,
}

#[derive(Default)]
pub(super) struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The status and the code for all requests to the bucket.
    pub rejection: Option<Rejection>,
    /// The same for requests whose first line has this text, so many times.
    pub rejections: Vec<(String, Rejection, usize)>,
    /// Each request, with its body unless that is an object.
    pub requests: Vec<String>,
    /// The bytes of the objects that it has taken, and of those that it has given.
    pub uploaded: usize,
    pub downloaded: usize,
    pub page: Option<usize>,
    /// The objects behind delete markers. With any, the bucket has versioning, which was enabled
    /// after all objects were written.
    pub hidden: BTreeMap<String, Vec<u8>>,
    /// The next request whose first line has this text waits for so long.
    pub delay: Option<(String, Duration)>,
}

impl Mock {
    pub(super) fn start() -> Mock {
        let state = Arc::default();
        let address = listen(&state).address;
        Mock { address, state }
    }

    pub(super) fn gate(&self) -> Gate {
        listen(&self.state)
    }

    /// The mock stalls for as long as the caller holds this.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the mock does not panic")
    }

    pub(super) fn reject(&self, text: &str, rejection: Rejection, times: usize) {
        self.state()
            .rejections
            .push((text.to_owned(), rejection, times));
    }

    pub(super) fn names(&self, part: &str) -> Vec<String> {
        let state = self.state();
        let names = state.objects.keys().filter(|it| it.contains(part));
        names.cloned().collect()
    }
}

impl Gate {
    pub(super) fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
    }
}

fn listen(state: &Arc<Mutex<State>>) -> Gate {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let gate = Gate {
        address: listener.local_addr().expect("an address"),
        is_cut: Arc::default(),
    };
    let shared = (Arc::clone(state), Arc::clone(&gate.is_cut));
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (state, is_cut) = shared.clone();
            let mut socket = BufReader::new(socket);
            thread::spawn(move || while serve(&mut socket, &state, &is_cut).is_some() {});
        }
    });
    gate
}

fn serve(
    socket: &mut BufReader<TcpStream>,
    state: &Mutex<State>,
    is_cut: &AtomicBool,
) -> Option<()> {
    let mut head = String::new();
    while socket.read_line(&mut head).ok()? > 2 {}
    let header = |name: &str| head.lines().find_map(|it| it.strip_prefix(name));
    let length = header("content-length: ").and_then(|it| it.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    socket.read_exact(&mut body).ok()?;
    let is_delayed = |it: &mut (String, Duration)| head.contains(&it.0);
    let delay = state.lock().ok()?.delay.take_if(is_delayed);
    thread::sleep(delay.map_or(Duration::ZERO, |it| it.1));
    let mut words = head.split(' ');
    let mut state = state.lock().ok()?;
    let method = words.next()?;
    let target = words.next()?;
    (!is_cut.load(Ordering::SeqCst)).then_some(())?;
    state
        .requests
        .push(head.clone() + &String::from_utf8_lossy(if method == "POST" { &body } else { b"" }));
    let line = head.lines().next()?;
    let rejection = state
        .rejections
        .iter_mut()
        .find(|it| it.2 > 0 && line.contains(&it.0));
    let rejection = rejection.map(|it| {
        it.2 -= 1;
        it.1
    });
    let answer = match (rejection, target.strip_prefix("/backups/")) {
        (Some(rejection), _) => Err(rejection),
        (None, Some(name)) => state.answer(method, name, body, header("range: bytes=")),
        (None, None) => Ok((200, credentials(target).into())),
    };
    drop(state);
    let (status, answer) = answer.unwrap_or_else(|(status, code)| {
        let text = format!("<Error><Code>{code}</Code><Token>{SECRET}</Token></Error>");
        (status, text.into())
    });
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
        range: Option<&str>,
    ) -> Result<(u16, Vec<u8>), Rejection> {
        self.rejection.map_or(Ok(()), Err)?;
        self.uploaded += body.len();
        match (method, name.strip_prefix('?')) {
            ("PUT", _) => self.objects.insert(name.to_owned(), body),
            ("DELETE", _) => self.objects.remove(name),
            (_, Some(query)) if query.contains("versions=") && self.hidden.is_empty() => {
                return Err((501, "NotImplemented"));
            }
            (_, Some(query)) => {
                return Ok((
                    200,
                    self.list(&query.replace("%2F", "/").replace("%2B", "+"))
                        .into(),
                ));
            }
            (_, None) => return self.get(name, range),
        };
        Ok((200, Vec::new()))
    }

    fn get(&mut self, name: &str, range: Option<&str>) -> Result<(u16, Vec<u8>), Rejection> {
        let object = match name.split_once("?versionId=") {
            Some((name, _)) => self.objects.get(name).or_else(|| self.hidden.get(name)),
            None => self.objects.get(name),
        };
        let object = object.ok_or((404, "NoSuchKey"))?;
        let number = |text: &str| text.parse::<usize>().expect("a number");
        let (status, bytes) = match range.and_then(|it| it.split_once('-')) {
            Some((first, _)) if number(first) >= object.len() => return Err((416, "InvalidRange")),
            Some((first, last)) => (
                206,
                &object[number(first)..object.len().min(number(last) + 1)],
            ),
            None => (200, &object[..]),
        };
        self.downloaded += bytes.len();
        Ok((status, bytes.to_vec()))
    }

    fn list(&self, query: &str) -> String {
        let query: BTreeMap<_, _> = query
            .split('&')
            .filter_map(|it| it.split_once('='))
            .collect();
        let prefix = query["prefix"];
        let has_versions = query.contains_key("versions");
        let (marker, next_marker, object) = if has_versions {
            ("key-marker", "NextKeyMarker", "Version")
        } else {
            ("continuation-token", "NextContinuationToken", "Contents")
        };
        let after = query.get(marker).unwrap_or(&"");
        let hidden = self.hidden.keys().filter(|_| has_versions);
        let names = self.objects.keys().chain(hidden).filter_map(|name| {
            let slash = name
                .strip_prefix(prefix)?
                .find('/')
                .filter(|_| query.contains_key("delimiter"));
            Some(&name[..slash.map_or(name.len(), |at| prefix.len() + at + 1)])
        });
        let names: BTreeSet<_> = names.filter(|name| name > after).collect();
        let size = self.page.unwrap_or(PAGE);
        let mut page = format!(
            "<ListBucketResult><IsTruncated>{}</IsTruncated>",
            names.len() > size
        );
        page.extend(
            names
                .iter()
                .nth(size - 1)
                .map(|it| format!("<{next_marker}>{it}</{next_marker}>")),
        );
        for name in names.into_iter().take(size) {
            if name.ends_with('/') {
                page += &format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>");
                continue;
            }
            let key = format!("<Key>{name}</Key><LastModified>2027-01-01T00:00:00Z</LastModified>");
            if self.hidden.contains_key(name) {
                page += &format!("<DeleteMarker>{key}<VersionId>1</VersionId></DeleteMarker>");
            }
            page += &format!("<{object}>{key}<VersionId>null</VersionId></{object}>");
        }
        page + "</ListBucketResult>"
    }
}

/// The id of the key names the service. They end in a minute, so each request renews them.
fn credentials(target: &str) -> String {
    let end = jiff::Timestamp::now() + Duration::from_secs(60);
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
