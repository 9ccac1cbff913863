//! A job of the archive may block, so it runs on a thread of its own. That thread and the run take
//! turns: the job goes on only while the run waits for its next call. So the seed decides all.

use super::Site;
use crate::storage::app::App;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use trunkline::archive::archiver::Job;
use trunkline::archive::{Bucket, Error, Host, ListedObject};
use trunkline::base::clock::MonoTime;
use trunkline::log::tap::{TapChunk, TapError, TapRequest};

/// The server and the bucket, as the thread of a job reaches them.
#[derive(Debug)]
pub(super) struct Remote;

enum Turn {
    /// After this time, or after the next step if it is zero.
    Call(Option<Duration>, Box<dyn FnOnce(&mut Site) + Send>),
    Done(Box<Job>),
}

thread_local!(static TURNS: RefCell<Option<Sender<Turn>>> = const { RefCell::new(None) });

/// `None` if the server ends meanwhile.
pub(super) async fn run_job(app: &App, site: &Rc<RefCell<Site>>, mut job: Job) -> Option<Job> {
    let (sender, turns) = channel();
    std::thread::spawn(move || {
        TURNS.set(Some(sender.clone()));
        job.run(&Remote);
        drop(sender.send(Turn::Done(Box::new(job))));
    });
    loop {
        let (wait, call) = match turns.recv().expect("no job panics") {
            Turn::Call(wait, call) => (wait, call),
            Turn::Done(job) => return Some(*job),
        };
        match wait {
            Some(Duration::ZERO) => app.next_step().await,
            Some(time) => app.sleep(time).await,
            None => {}
        }
        while site.borrow().is_paused() {
            app.sleep(Duration::from_millis(20)).await;
        }
        site.borrow().is_running().then_some(())?;
        call(&mut site.borrow_mut());
    }
}

/// `None` if the server has ended.
fn call<T: Send + 'static>(
    wait: Option<Duration>,
    function: impl FnOnce(&mut Site) -> T + Send + 'static,
) -> Option<T> {
    let (sender, answer) = channel();
    let call = Turn::Call(
        wait,
        Box::new(move |site| drop(sender.send(function(site)))),
    );
    TURNS.with_borrow(|turns| turns.as_ref().expect("a job's thread").send(call).ok())?;
    answer.recv().ok()
}

fn request<T: Send + 'static>(
    function: impl FnOnce(&mut Site) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let ended = || Err(Error::Unavailable("the server has ended".to_owned()));
    call(Some(Duration::from_micros(500)), function).unwrap_or_else(ended)
}

impl Bucket for Remote {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let name = name.to_owned();
        let bytes = bytes.to_vec();
        request(move |site| site.write(name, Some(bytes)))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        let name = name.to_owned();
        request(move |site| site.reach()?.get(&name))
    }

    fn list(&self, folder: &str, enough: usize) -> Result<Vec<ListedObject>, Error> {
        let folder = folder.to_owned();
        request(move |site| site.reach()?.list(&folder, enough))
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let folder = folder.to_owned();
        request(move |site| site.reach()?.folders(&folder))
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        request(move |site| site.write(name, None))
    }
}

impl Host for Remote {
    fn request_tap(&self, stream: u64, request: TapRequest) -> Result<TapChunk, TapError> {
        let answer = call(Some(Duration::ZERO), move |site| site.ask(stream, request));
        answer.unwrap_or(Err(TapError::NotServedHere))
    }

    fn sleep_before_retry(&self) {
        call(Some(Duration::from_millis(20)), |_| ());
    }

    fn now(&self) -> MonoTime {
        call(None, |site| site.app.now()).unwrap_or_default()
    }

    fn wall_clock(&self) -> u64 {
        call(None, |site| site.time_of_day()).unwrap_or_default()
    }

    fn random(&self) -> u64 {
        call(None, |site| site.app.rng().next_u64()).unwrap_or_default()
    }

    fn saved_claim(&self) -> Result<Option<String>, Error> {
        request(|site| Ok(site.claim.clone()))
    }

    fn save_claim(&self, claim: &str) -> Result<(), Error> {
        let claim = claim.to_owned();
        request(move |site| {
            site.claim = Some(claim);
            Ok(())
        })
    }

    fn all_streams(&self) -> Option<Vec<u64>> {
        call(None, |site| site.all_streams())?
    }
}
