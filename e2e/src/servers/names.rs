//! Runs a name server on a thread, whose answers a test can delay or withhold.

use std::net::UdpSocket;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hickory_resolver::proto::op::Message;
pub use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::Record;
pub use hickory_resolver::proto::rr::{RData, RecordType, rdata};

/// How soon the thread notices that its server was dropped.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// None while the server is silent.
type AnswerTime = Mutex<Option<Duration>>;

#[derive(Debug)]
pub struct NameServer {
    answer_time: Arc<AnswerTime>,
}

impl NameServer {
    /// Listens on port 53 of `host`, in the calling thread's network namespace. `records` takes a
    /// name in lower case, with its final dot.
    pub fn start(
        host: &str,
        records: impl Fn(&str, RecordType) -> Result<Vec<RData>, ResponseCode> + Send + 'static,
    ) -> Result<Self> {
        let socket = UdpSocket::bind((host, 53)).with_context(|| format!("listen on {host}:53"))?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        let answer_time = Arc::new(Mutex::new(Some(Duration::ZERO)));
        let shared = Arc::downgrade(&answer_time);
        std::thread::spawn(move || serve(&Arc::new(socket), &shared, records));
        Ok(Self { answer_time })
    }

    /// With None, queries get no answer.
    pub fn answer_after(&self, time: Option<Duration>) {
        *(self.answer_time.lock()).unwrap_or_else(PoisonError::into_inner) = time;
    }
}

fn serve(
    socket: &Arc<UdpSocket>,
    answer_time: &Weak<AnswerTime>,
    records: impl Fn(&str, RecordType) -> Result<Vec<RData>, ResponseCode>,
) -> Result<()> {
    let mut buffer = [0; 4096];
    loop {
        let received = socket.recv_from(&mut buffer);
        let Some(time) = answer_time.upgrade() else {
            return Ok(());
        };
        let time = *time.lock().unwrap_or_else(PoisonError::into_inner);
        let (Ok((length, client)), Some(time)) = (received, time) else {
            continue;
        };
        let mut response = Message::from_vec(&buffer[..length])?.into_response();
        response.metadata.recursion_available = true;
        let query = response.queries.first().context("an empty query")?.clone();
        match records(&query.name.to_lowercase().to_ascii(), query.query_type) {
            Ok(found) => {
                let record = |data| Record::from_rdata(query.name.clone(), 60, data);
                response.answers.extend(found.into_iter().map(record));
            }
            Err(code) => response.metadata.response_code = code,
        }
        let (socket, bytes) = (Arc::clone(socket), response.to_vec()?);
        std::thread::spawn(move || {
            std::thread::sleep(time);
            socket.send_to(&bytes, client)
        });
    }
}
