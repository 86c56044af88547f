//! Names the setting that most likely made a request fail, as the user knows it.
//!
//! A user of the operator knows the fields of a StoreCluster, and any other the variables.

use super::error::Cause;
use super::location::Kind;
use super::settings::{AZURE_KEYS, GCS_KEYS, S3_KEYS, Settings};

/// What is known of a client's configuration.
pub(super) struct Adviser {
    pub kind: Kind,
    pub bucket: String,
    /// None if variables configured the client.
    pub settings: Option<Settings>,
    pub endpoint: Option<String>,
    /// The client asks the machine's metadata service for credentials.
    pub asks_metadata: bool,
    /// The service can begin a listing after a given key.
    pub lists_from_offset: bool,
}

impl Adviser {
    pub(super) fn advice(&self, cause: &Cause) -> Option<String> {
        let [id, key, token] = S3_KEYS;
        let check = |field| Some(format!("check {}", self.name(field)));
        let endpoint = self.name("endpoint");
        let advice = match cause.code() {
            "InvalidAccessKeyId" => return self.check_secret(id),
            "ExpiredToken" | "InvalidToken" | "InvalidTokenId" => return self.check_secret(token),
            _ if self.endpoint_has_bucket() => format!("{endpoint} must not contain the bucket"),
            "SignatureDoesNotMatch" => return self.check_secret(key),
            "AuthenticationRequired" | "InvalidSecurity" if self.kind == Kind::Gcs => {
                return self.check_secret(GCS_KEYS[0]);
            }
            "AuthenticationFailed" | "AuthorizationFailure" => {
                let check = self.check_secret(&AZURE_KEYS.join(" or "))?;
                format!("{check}, the clock, and the account's firewall")
            }
            "InvalidBucketName" | "InvalidResourceName" => return check("bucket"),
            _ if cause.is_missing_bucket() => return check("bucket"),
            "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
                return check("region");
            }
            "InvalidObjectState" | "BlobArchived" => {
                "restore the object from its archive class first".to_owned()
            }
            "RequestTimeTooSkewed" => "check the node's clock".to_owned(),
            code if code.starts_with("KMS.") => {
                format!("check {} and that key's policy", self.name("kmsKeyID"))
            }
            "AccessDenied" if self.kind == Kind::S3 => format!(
                "check the permissions, and {} if the bucket's policy demands it",
                self.name("serverSideEncryption")
            ),
            "AccessDenied" | "AuthorizationPermissionMismatch" => {
                "check the permissions".to_owned()
            }
            _ if cause.has("Object Lock") => format!("set {}", self.name("checksums")),
            _ if cause.has("redirect without LOCATION") => return check("region"),
            _ if cause.is_bad_certificate() => self.untrusted(cause),
            _ if cause.has("API port") => format!("check the port in {endpoint}"),
            "" if cause.is_transport || cause.status().is_some() || cause.has("Header") => {
                self.unanswered(cause)
            }
            _ => return None,
        };
        Some(advice)
    }

    /// For a service whose certificate was refused.
    fn untrusted(&self, cause: &Cause) -> String {
        let (endpoint, trusted) = (self.name("endpoint"), self.name("caSecretRef"));
        if cause.has("not valid for name") {
            format!("the host in {endpoint} must be one of the certificate's names")
        } else if cause.has("expired") || cause.has("not valid yet") {
            format!("check the clock, and renew the service's certificate or the one in {trusted}")
        } else if cause.has("Purpose") || cause.has("extended key usage") {
            "give the service a certificate for server authentication".to_owned()
        } else if cause.has("UnsupportedSignatureAlgorithm") {
            format!(
                "its issuer's signature is of an unsupported kind, so put the service's own certificate into {trusted}"
            )
        } else {
            format!("put the service's authority, or its own certificate, into {trusted}")
        }
    }

    /// For a request that no service of this kind has answered.
    fn unanswered(&self, cause: &Cause) -> String {
        let (endpoint, proxy) = (self.name("endpoint"), self.name("proxy"));
        let has_proxy = self
            .settings
            .as_ref()
            .is_some_and(|settings| settings.proxy.is_some());
        if self.asks_metadata && self.settings.is_none() {
            format!(
                "unless this machine has an identity, set {}",
                credentials(self.kind)
            )
        } else if matches!(cause.status(), Some(401 | 403)) {
            format!("check the credentials, their permissions and {endpoint}")
        } else if cause.is_transport && has_proxy {
            format!("check {endpoint} and {proxy}")
        } else if cause.is_transport && self.endpoint.is_none() {
            let first = match self.kind {
                Kind::S3 => self.name("region"),
                Kind::Azure => self.name("account"),
                Kind::Gcs => "the network".to_owned(),
            };
            format!("check {first}, or set {endpoint} or {proxy}")
        } else {
            format!("check {endpoint}")
        }
    }

    fn name(&self, field: &str) -> String {
        name(self.kind, self.settings.is_some(), field)
    }

    fn check_secret(&self, key: &str) -> Option<String> {
        match &self.settings {
            None => Some(format!("check {key}")),
            Some(settings) => {
                let secret = settings.credentials_secret_ref.as_ref()?;
                Some(format!("check {key} in Secret {}", secret.name))
            }
        }
    }

    /// Consoles show such URLs. A short host name or a Service may have the bucket's name by
    /// chance, and so may an Azure account.
    pub(super) fn endpoint_has_bucket(&self) -> bool {
        let bucket = &self.bucket;
        let Some(Ok(url)) = self.endpoint.as_deref().map(reqwest::Url::parse) else {
            return false;
        };
        let host = url.host_str().unwrap_or_default();
        let service = host.strip_prefix(&format!("{bucket}."));
        let service = service.filter(|_| self.kind != Kind::Azure);
        url.path().split('/').any(|folder| folder == bucket)
            || service.is_some_and(|rest| rest.matches('.').count() > 1 && !rest.contains(".svc"))
    }
}

/// A field of the bucket's section, or else the variable that does its job.
pub(super) fn name(kind: Kind, has_settings: bool, field: &str) -> String {
    let variable = match (kind, field) {
        (Kind::Azure, "bucket") if has_settings => "azure.container",
        _ if has_settings => return format!("{}.{field}", kind.section()),
        (Kind::S3, "endpoint") => "AWS_ENDPOINT_URL",
        (Kind::Gcs, "endpoint") => "GOOGLE_BASE_URL",
        (Kind::Azure, "endpoint") => "AZURE_STORAGE_ENDPOINT",
        (Kind::S3, "caSecretRef") => "the file that AWS_CA_BUNDLE names",
        (_, "caSecretRef") => "the file that SSL_CERT_FILE names",
        (Kind::Azure, "bucket") => "the container's name",
        (_, "bucket") => "the bucket's name",
        (_, "account") => "AZURE_STORAGE_ACCOUNT_NAME",
        (_, "region") => "AWS_REGION",
        (_, "proxy") => "HTTPS_PROXY",
        (_, "checksums") => "AWS_CHECKSUM_ALGORITHM=sha256",
        (_, "serverSideEncryption") => "AWS_SERVER_SIDE_ENCRYPTION",
        (_, "kmsKeyID") => "AWS_SSE_KMS_KEY_ID",
        _ => field,
    };
    variable.to_owned()
}

/// The variables that hold static credentials.
pub(super) fn credentials(kind: Kind) -> &'static str {
    match kind {
        Kind::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        Kind::Gcs => "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY",
        Kind::Azure => "AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN",
    }
}
