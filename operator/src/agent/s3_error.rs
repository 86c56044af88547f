//! Reads a failed request to a bucket: whether it may pass, and which setting to correct.

use std::error::Error;
use std::iter;

use object_store::client::HttpError;

use super::{CREDENTIAL_KEYS, tail};
use crate::crd::S3Target;

pub(super) type Failure = Box<dyn Error>;

/// Codes that Amazon's clients repeat, or whose documentation says to, whatever their status.
const PASSING_CODES: [&str; 10] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "IDPCommunicationError",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestTimeout",
    "SlowDown",
];
const BAD_CERTIFICATE: &str = "invalid peer certificate";
/// What rustls says of a server that does not speak TLS.
const NOT_TLS: &str = "received corrupt message";

/// The root cause of a failure. The library has the response only in its text.
pub(super) struct Cause {
    text: String,
    /// No complete response arrived.
    pub is_transport: bool,
}

impl Cause {
    pub(super) fn of(error: &(dyn Error + 'static)) -> Self {
        let causes = || iter::successors(Some(error), |&error| error.source());
        Self {
            text: causes().last().unwrap_or(error).to_string(),
            is_transport: causes().any(<dyn Error>::is::<HttpError>),
        }
    }

    fn element(&self, name: &str) -> Option<&str> {
        let (_, rest) = self.text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    }

    pub(super) fn code(&self) -> &str {
        self.element("Code").unwrap_or_default()
    }

    pub(super) fn status(&self) -> Option<u16> {
        let (_, rest) = self.text.split_once("status code: ")?;
        rest.get(..3)?.parse().ok()
    }

    pub(super) fn may_pass(&self) -> bool {
        if self.is_transport {
            return !self.text.contains(BAD_CERTIFICATE) && !self.text.contains(NOT_TLS);
        }
        matches!(self.status(), Some(408 | 429 | 500 | 502..))
            || PASSING_CODES.contains(&self.code())
            || self.code().contains("Throttl")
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
        tail(summary.trim_end_matches('.'))
    }

    /// Names the setting that most likely caused the failure.
    pub(super) fn advice(&self, target: &S3Target) -> Option<String> {
        let [id, key, token] = CREDENTIAL_KEYS;
        let in_secret = |key: &str| {
            let secret = target.credentials_secret_ref.as_ref()?;
            Some(format!("check {key} in Secret {}", secret.name))
        };
        let has = |words| self.text.contains(words);
        let advice = match self.code() {
            "InvalidAccessKeyId" => return in_secret(id),
            "ExpiredToken" | "InvalidToken" | "InvalidTokenId" => return in_secret(token),
            _ if endpoint_has_bucket(target) => "s3.endpoint must not contain the bucket",
            "SignatureDoesNotMatch" => return in_secret(key),
            "NoSuchBucket" | "InvalidBucketName" => "check s3.bucket",
            "NoSuchKey" => "give the object's whole key: s3.prefix is not added to it",
            "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
                "check s3.region"
            }
            "InvalidObjectState" => "restore the object from its archive class first",
            "RequestTimeTooSkewed" => "check the node's clock",
            code if code.starts_with("KMS.") => "check s3.kmsKeyID and that key's policy",
            "AccessDenied" => {
                "check the permissions, and s3.serverSideEncryption if the bucket's \
                               policy demands it"
            }
            _ if has("Object Lock") => "set s3.checksums",
            _ if has("redirect without LOCATION") => "check s3.region",
            _ if has("UnknownIssuer") => "put the service's authority into s3.caSecretRef",
            _ if has("API port") => "check the port in s3.endpoint",
            _ if self.is_transport && target.proxy.is_some() => "check s3.endpoint and s3.proxy",
            _ if self.is_transport && target.endpoint.is_none() => {
                "check s3.region, or set s3.endpoint or s3.proxy"
            }
            "" if self.is_transport || self.status().is_some() || has("Header") => {
                "check s3.endpoint"
            }
            _ => return None,
        };
        Some(advice.to_owned())
    }
}

/// Consoles show such URLs. A short host name or a Service may have the bucket's name by chance.
fn endpoint_has_bucket(target: &S3Target) -> bool {
    let bucket = &target.bucket;
    let url = target.endpoint.as_deref().map(reqwest::Url::parse);
    let Some(Ok(url)) = url else {
        return false;
    };
    let host = url.host_str().unwrap_or_default();
    let service = host.strip_prefix(&format!("{bucket}."));
    url.path().split('/').any(|folder| folder == bucket)
        || service.is_some_and(|rest| rest.matches('.').count() > 1 && !rest.contains(".svc"))
}
