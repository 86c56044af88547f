//! `ballast changes`: prints a member's change feed, one JSON line per change.
//!
//! Promises: a broken stream is resumed without a gap or a repeat. If that is impossible, the
//! command fails and names the first index that it has not printed completely.

use std::io::{self, Write};
use std::time::Duration;

use ballast_api::LeaseId;
use ballast_api::MemberId;
use ballast_api::ballast::v1::change::Subject;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::ballast::v1::{Change, ChangesRequest, ChangesResponse, changes_request};
use ballast_text::escape_controls;
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use serde_json::{Value, json};
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::args::JsonLinesArgs;
use super::connect::ClientArgs;
use super::output::print_error;
use crate::client::{self, ClientError};

/// Keeps a stream that fails at once from being reopened in a busy loop.
const RESUME_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
#[command(about = "Prints changes to keys, leases, users, roles and members as JSON lines")]
pub(super) struct Args {
    /// Print only keys with this prefix. Other kinds are not affected.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print only these kinds, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    kinds: Vec<Kind>,
    /// Include the values of keys.
    #[arg(long)]
    values: bool,
    /// Resume at this log index instead of starting with the next change.
    #[arg(long)]
    start_index: Option<u64>,
    #[command(flatten)]
    _format: JsonLinesArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Key = changes_request::Kind::Key as isize,
    Lease = changes_request::Kind::Lease as isize,
    Auth = changes_request::Kind::Auth as isize,
    Member = changes_request::Kind::Member as isize,
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot resume at index {0}: {1}")]
    Resume(u64, ClientError),
    #[error("failed to write to stdout: {0}")]
    Output(#[from] io::Error),
}

pub(super) fn run(args: &Args) -> anyhow::Result<String> {
    let Err(failure) = client::runtime()?.block_on(follow(args));
    match failure {
        FollowError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(String::new())
        }
        failure => Err(failure.into()),
    }
}

async fn follow(args: &Args) -> Result<!, FollowError> {
    let mut position = Position {
        index: args.start_index.unwrap_or(0),
        ..Position::default()
    };
    let mut stream = open(args, position.index).await?;
    loop {
        match stream.message().await {
            Ok(Some(response)) => {
                if position.index == 0 {
                    print_error(&format!(
                        "Following changes from index {}",
                        response.next_index
                    ));
                }
                let changes = position.advance(response).into_iter();
                let lines: String = changes
                    .map(|it| escape_controls(to_json(it, args.values).to_string()) + "\n")
                    .collect();
                io::stdout().write_all(lines.as_bytes())?;
            }
            end => {
                let why = end
                    .as_ref()
                    .map_or_else(tonic::Status::message, |_| "closed");
                print_error(&format!("The stream ended ({why}); resuming"));
                tokio::time::sleep(RESUME_DELAY).await;
                position.repeats = position.printed;
                let resumed = open(args, position.index).await;
                stream = resumed.map_err(|error| FollowError::Resume(position.index, error))?;
            }
        }
    }
}

async fn open(args: &Args, start_index: u64) -> Result<Streaming<ChangesResponse>, ClientError> {
    let connection = args.client.connect().await?;
    let stream = connection.call(async |channel| {
        let mut request = Request::new(ChangesRequest {
            kinds: args.kinds.iter().map(|kind| *kind as i32).collect(),
            prefix: args.prefix.clone().into(),
            values: args.values,
            start_index,
        });
        // Otherwise a member that is cut off would look like a store without changes.
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
        let mut client = InsightClient::new(channel).max_decoding_message_size(usize::MAX);
        client.changes(request).await
    });
    stream.await
}

/// Where to resume, which may be within an entry.
#[derive(Debug, Default)]
struct Position {
    index: u64,
    /// How many changes with this index have been printed.
    printed: usize,
    /// How many of those the resumed stream has yet to repeat.
    repeats: usize,
}

impl Position {
    /// Returns the changes that have not been printed before.
    fn advance(&mut self, mut response: ChangesResponse) -> Vec<Change> {
        let new = response
            .changes
            .split_off(self.repeats.min(response.changes.len()));
        self.repeats -= response.changes.len();
        if response.next_index != self.index {
            (self.index, self.printed) = (response.next_index, 0);
        }
        self.printed += new.iter().filter(|it| it.index == self.index).count();
        new
    }
}

/// IDs are hexadecimal, as etcdctl takes them.
fn to_json(change: Change, with_value: bool) -> Value {
    let mut line = json!({"index": change.index, "revision": change.revision});
    set_text(&mut line, "by", change.user.as_bytes());
    let (kind, action) = match change.subject {
        Some(Subject::Key(event)) => {
            let action = event.r#type().as_str_name();
            let kv = event.kv.unwrap_or_default();
            set_text(&mut line, "key", &kv.key);
            set_text(&mut line, "value", &kv.value);
            if with_value && kv.version > 0 && kv.value.is_empty() {
                line["value"] = json!("");
            }
            if kv.lease != 0 {
                line["lease"] = json!(LeaseId(kv.lease).to_string());
            }
            ("key", action)
        }
        Some(Subject::Lease(lease)) => {
            line["lease"] = json!(LeaseId(lease.id).to_string());
            if lease.ttl != 0 {
                line["ttl"] = json!(lease.ttl);
            }
            ("lease", lease.action().as_str_name())
        }
        Some(Subject::Auth(auth)) => {
            set_text(&mut line, "user", auth.user.as_bytes());
            set_text(&mut line, "role", auth.role.as_bytes());
            if let Some(permission) = &auth.permission {
                line["permission"] = json!(permission.perm_type().as_str_name().to_lowercase());
                set_text(&mut line, "key", &permission.key);
                set_text(&mut line, "range_end", &permission.range_end);
            }
            ("auth", auth.action().as_str_name())
        }
        Some(Subject::Member(change)) => {
            let action = change.action().as_str_name();
            let member = change.member.unwrap_or_default();
            line["member"] = json!(MemberId(member.id).to_string());
            set_text(&mut line, "name", member.name.as_bytes());
            line["peer_urls"] = json!(member.peer_ur_ls);
            line["client_urls"] = json!(member.client_ur_ls);
            line["is_learner"] = json!(member.is_learner);
            ("member", action)
        }
        // From a newer server.
        None => ("unknown", "unknown"),
    };
    line["kind"] = json!(kind);
    line["action"] = json!(action.to_lowercase());
    line
}

/// Sets the field `name`, or `name_base64` if the bytes are not UTF-8. Omits empty text.
fn set_text(line: &mut Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok("") => {}
        Ok(text) => line[name] = json!(text),
        Err(_) => line[format!("{name}_base64")] = json!(BASE64_STANDARD.encode(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resuming_within_an_entry_prints_each_change_once() {
        let advance = |position: &mut Position, indexes: &[u64], next_index| {
            let changes = indexes.iter().map(|&index| Change {
                index,
                ..Change::default()
            });
            let response = ChangesResponse {
                header: None,
                changes: changes.collect(),
                next_index,
            };
            position.advance(response).len()
        };
        let mut position = Position::default();
        assert_eq!(advance(&mut position, &[4, 5, 5], 5), 3);
        position.repeats = position.printed;
        assert_eq!(advance(&mut position, &[], 5), 0);
        assert_eq!(advance(&mut position, &[5], 5), 0);
        assert_eq!(advance(&mut position, &[5, 5, 6], 7), 2);
        assert_eq!((position.index, position.printed), (7, 0));
    }
}
