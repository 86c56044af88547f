//! Reads a failed request to a bucket: what happened, and whether it may pass.

use std::error::Error;
use std::time::Duration;
use std::{io, iter};

use object_store::client::{HttpError, HttpErrorKind};

use super::advice::Adviser;

pub(super) type Failure = Box<dyn Error + Send + Sync>;
pub(super) type Outcome<T = ()> = Result<T, Failure>;

/// Codes that Amazon's clients repeat, or whose documentation says to, whatever their status.
const PASSING_CODES: [&str; 12] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "IDPCommunicationError",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "TooManyRequests",
];
/// What the library says of a document that ends early. A response that has no length, or that a
/// proxy has passed on, can be cut off without an error of the connection.
const CUT_DOCUMENT: [&str; 2] = ["invalid list response", "invalid multipart response"];
/// What the library says of an error that follows the status 200.
const LATE_ERROR: &str = "Server returned error response";
const BAD_CERTIFICATE: &str = "invalid peer certificate";
/// What rustls says of a server that does not speak TLS.
const NOT_TLS: &str = "received corrupt message";
/// How services speak of an object that a retention policy protects, in lower case.
const LOCKED: [&str; 6] = [
    "object lock",
    "objectlocked",
    "worm protected",
    "immutable",
    "retentionpolicynotmet",
    "retention policy",
];
/// Limit on what an error quotes of a response.
const SUMMARY_CHARS_MAX: usize = 800;

/// A failure, as one sentence with the URI, the cause and, if possible, what to correct.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot {what} {uri}: {why}")]
pub struct BucketError {
    what: &'static str,
    uri: String,
    why: String,
    nature: Nature,
}

/// What callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nature {
    Locked,
    Forbidden,
    TooLarge,
    Passing,
    Other,
}

impl BucketError {
    pub(super) fn new(
        what: &'static str,
        uri: String,
        failure: &Failure,
        adviser: Option<&Adviser>,
    ) -> Self {
        let cause = Cause::of(failure);
        let advice = adviser.and_then(|adviser| adviser.advice(&cause));
        let advice = advice.map(|text| format!("; {text}"));
        let nature = if cause.is_locked() {
            Nature::Locked
        } else if cause.is_forbidden() {
            Nature::Forbidden
        } else if failure.is::<TooLarge>() {
            Nature::TooLarge
        } else if cause.may_pass() {
            Nature::Passing
        } else {
            Nature::Other
        };
        Self {
            what,
            uri,
            why: cause.summary() + &advice.unwrap_or_default(),
            nature,
        }
    }

    /// Whether a permission or a retention policy, such as Object Lock, forbade the request.
    pub fn is_refusal(&self) -> bool {
        matches!(self.nature, Nature::Locked | Nature::Forbidden)
    }

    /// Whether it was a retention policy.
    pub fn is_locked(&self) -> bool {
        self.nature == Nature::Locked
    }

    /// Whether the object was longer than `Bucket::get` was to accept.
    pub fn is_too_large(&self) -> bool {
        self.nature == Nature::TooLarge
    }

    /// Whether the bucket was busy or away for as long as the request was repeated.
    pub fn may_pass(&self) -> bool {
        self.nature == Nature::Passing
    }
}

#[derive(Debug, thiserror::Error)]
#[error("no response within {0:?}")]
pub(super) struct Silence(pub Duration);

#[derive(Debug, thiserror::Error)]
#[error("it has {bytes} bytes, but such an object has at most {bytes_max}")]
pub(super) struct TooLarge {
    pub bytes: u64,
    pub bytes_max: u64,
}

/// The root cause of a failure. The library has the response only in its text.
pub(super) struct Cause {
    text: String,
    /// No complete response arrived.
    pub is_transport: bool,
    is_not_found: bool,
    is_precondition: bool,
    io: Option<io::ErrorKind>,
}

impl Cause {
    pub(super) fn of(failure: &Failure) -> Self {
        let error: &(dyn Error + 'static) = failure.as_ref();
        let causes = || iter::successors(Some(error), |&error| error.source());
        let own = error.downcast_ref::<object_store::Error>();
        let io = causes().find_map(<dyn Error>::downcast_ref::<io::Error>);
        // A request that could not be built, as from a damaged token, was never sent.
        let http = causes().find_map(<dyn Error>::downcast_ref::<HttpError>);
        let was_sent = http.is_some_and(|http| http.kind() != HttpErrorKind::InvalidRequest);
        let whole_text = error.to_string();
        let is_cut = CUT_DOCUMENT.iter().any(|words| whole_text.contains(words));
        Self {
            text: causes().last().unwrap_or(error).to_string(),
            is_transport: was_sent || is_cut || causes().any(<dyn Error>::is::<Silence>),
            is_not_found: matches!(own, Some(object_store::Error::NotFound { .. })),
            is_precondition: matches!(own, Some(object_store::Error::Precondition { .. })),
            io: io.map(io::Error::kind),
        }
    }

    pub(super) fn has(&self, words: &str) -> bool {
        self.text.contains(words)
    }

    /// The first line of an element of the response. Azure's further lines identify the request.
    fn element(&self, name: &str) -> Option<&str> {
        let (_, rest) = self.text.split_once(&format!("<{name}>"))?;
        rest.split_once('<')?.0.lines().next()
    }

    pub(super) fn code(&self) -> &str {
        self.element("Code").unwrap_or_default()
    }

    pub(super) fn status(&self) -> Option<u16> {
        // Azure deletes through a batch, whose parts have their own status.
        let (_, rest) =
            (self.text.split_once("status code: ")).or_else(|| self.text.rsplit_once("(code: "))?;
        rest.get(..3)?.parse().ok()
    }

    pub(super) fn is_missing_bucket(&self) -> bool {
        matches!(self.code(), "NoSuchBucket" | "ContainerNotFound")
            || self.has("container does not exist")
    }

    pub(super) fn is_missing_object(&self) -> bool {
        self.is_not_found && !self.is_missing_bucket()
    }

    /// Whether the response is also that for a missing object, to someone who may not list the
    /// whole bucket. The response to a HEAD has no code.
    pub(super) fn may_hide_missing_object(&self) -> bool {
        self.status() == Some(403)
            && matches!(self.code(), "AccessDenied" | "")
            && !self.is_locked()
    }

    pub(super) fn is_ignored_range(&self) -> bool {
        self.has("non-partial response")
    }

    pub(super) fn is_bad_certificate(&self) -> bool {
        self.has(BAD_CERTIFICATE)
    }

    pub(super) fn is_changed_object(&self) -> bool {
        self.is_precondition
    }

    fn is_locked(&self) -> bool {
        let text = self.text.to_ascii_lowercase();
        self.status().is_some() && LOCKED.iter().any(|words| text.contains(words))
    }

    fn is_forbidden(&self) -> bool {
        match self.status() {
            Some(status) => status == 403,
            None => !self.is_transport && self.io == Some(io::ErrorKind::PermissionDenied),
        }
    }

    pub(super) fn may_pass(&self) -> bool {
        if self.is_transport {
            return !self.is_bad_certificate() && !self.has(NOT_TLS);
        }
        matches!(self.status(), Some(408 | 429 | 499 | 500 | 502..))
            || PASSING_CODES.contains(&self.code())
            || self.code().contains("Throttl")
            || (self.has(LATE_ERROR) && self.code().is_empty())
    }

    /// Of a response's body, only the code and the message. The rest may name the access key, and
    /// the error ends up in a status.
    pub(super) fn summary(&self) -> String {
        let summary = match (self.element("Code"), self.element("Message"), self.status()) {
            (Some(code), Some(message), _) => format!("{code}: {message}"),
            (Some(code), ..) => code.to_owned(),
            (None, _, Some(status)) => format!("HTTP status {status}"),
            (None, _, None) => self.text.clone(),
        };
        let summary = summary.trim().trim_end_matches('.');
        summary.chars().take(SUMMARY_CHARS_MAX).collect()
    }
}
