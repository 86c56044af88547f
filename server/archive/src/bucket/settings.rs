//! Reads a bucket's configuration: a StoreCluster's section with its Secrets, or the variables.
//!
//! Both become `Variables`, so that one piece of code builds each client.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs, io};

use serde::Deserialize;

use super::location::Kind;

/// The keys of `s3.credentialsSecretRef`. The last is optional.
pub const S3_KEYS: [&str; 3] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];
/// The key of `gcs.credentialsSecretRef`.
pub const GCS_KEYS: [&str; 1] = ["GOOGLE_SERVICE_ACCOUNT_KEY"];
/// The keys of `azure.credentialsSecretRef`. One of them is enough.
pub const AZURE_KEYS: [&str; 2] = ["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_SAS_TOKEN"];
/// The key of `caSecretRef`.
pub const CA_KEY: &str = "ca.crt";
/// The keys of `proxy.credentialsSecretRef`.
pub const PROXY_KEYS: [&str; 2] = ["PROXY_USERNAME", "PROXY_PASSWORD"];

pub(super) const S3_ENDPOINT: &str = "AWS_ENDPOINT_URL_S3";
pub(super) const GCS_ENDPOINT: &str = "GOOGLE_BASE_URL";
pub(super) const AZURE_ENDPOINT: &str = "AZURE_STORAGE_ENDPOINT";
pub(super) const AZURE_ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
pub(super) const VIRTUAL_HOST: &str = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST";

/// Other names of a variable, in the order in which they count.
const ALIASES: [(&str, &str); 9] = [
    ("AWS_ENDPOINT_URL", S3_ENDPOINT),
    ("AWS_ENDPOINT", S3_ENDPOINT),
    ("AWS_DEFAULT_REGION", "AWS_REGION"),
    ("AZURE_ENDPOINT", AZURE_ENDPOINT),
    ("AZURE_STORAGE_ACCOUNT", AZURE_ACCOUNT),
    ("AZURE_STORAGE_KEY", AZURE_KEYS[0]),
    ("AZURE_STORAGE_ACCESS_KEY", AZURE_KEYS[0]),
    ("AZURE_STORAGE_MASTER_KEY", AZURE_KEYS[0]),
    ("AZURE_STORAGE_SAS_KEY", AZURE_KEYS[1]),
];

/// The `s3`, `gcs` or `azure` section of a StoreCluster. The bucket's name is in the `Location`.
///
/// Unknown fields are ignored, because the operator may be newer than the store.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    endpoint: Option<String>,
    account: Option<String>,
    region: Option<String>,
    path_style: Option<bool>,
    checksums: Option<bool>,
    service_account_name: Option<String>,
    sts_endpoint: Option<String>,
    server_side_encryption: Option<String>,
    #[serde(rename = "kmsKeyID")]
    kms_key_id: Option<String>,
    pub(super) credentials_secret_ref: Option<Secret>,
    pub(super) ca_secret_ref: Option<Secret>,
    pub(super) proxy: Option<Proxy>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Secret {
    pub name: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Proxy {
    pub url: String,
    #[serde(rename = "noProxy")]
    pub excluded: Option<String>,
    pub credentials_secret_ref: Option<Secret>,
}

/// A service's standard variables. No value is empty.
#[derive(Default)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Those of the environment, and else those that have a file in `secrets`.
    pub(super) fn standard(kind: Kind, secrets: &Path) -> Result<Self, String> {
        let mut all = Vec::new();
        let files = match fs::read_dir(secrets) {
            Ok(files) => Some(files),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(format!("cannot read {}: {error}", secrets.display())),
        };
        for file in files.into_iter().flatten().flatten() {
            let name = file.file_name().to_string_lossy().into_owned();
            if name.starts_with(prefix(kind)) && !name.contains(['.', '~']) {
                all.extend(read(secrets, &name)?.map(|value| (name, value)));
            }
        }
        Self::of(kind, all.into_iter().chain(environment()))
    }

    /// Keeps the service's own variables, under their main names. Later ones replace earlier ones.
    pub(super) fn of(
        kind: Kind,
        all: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, String> {
        let mut own = Self::default();
        for (name, value) in all {
            let value = unquote(value.trim());
            if !name.starts_with(prefix(kind)) {
                continue;
            }
            if name != GCS_KEYS[0] && value.contains(char::is_control) {
                return Err(format!("{name} must be one line of text"));
            }
            own.set(&name, Some(value));
        }
        for (alias, name) in ALIASES {
            if let Some(value) = own.0.remove(alias) {
                own.0.entry(name.to_owned()).or_insert(value);
            }
        }
        own.split_connection_string();
        Ok(own)
    }

    /// The form in which Azure's portal shows an account's key.
    fn split_connection_string(&mut self) {
        let text = self.0.remove("AZURE_STORAGE_CONNECTION_STRING");
        let pairs = text.iter().flat_map(|text| text.split(';'));
        let mut parts: BTreeMap<_, _> = pairs.filter_map(|pair| pair.split_once('=')).collect();
        let derived = (parts.get("AccountName").zip(parts.get("EndpointSuffix")))
            .map(|(account, suffix)| format!("https://{account}.blob.{suffix}"));
        if let Some(endpoint) = &derived {
            parts.entry("BlobEndpoint").or_insert(endpoint);
        }
        for (part, name) in [
            ("AccountName", AZURE_ACCOUNT),
            ("AccountKey", AZURE_KEYS[0]),
            ("SharedAccessSignature", AZURE_KEYS[1]),
            ("BlobEndpoint", AZURE_ENDPOINT),
        ] {
            if !self.has(name) {
                self.set(name, parts.get(part).copied());
            }
        }
    }

    /// An incomplete Secret is an error: it never falls back to the identity of the pod or its
    /// node.
    pub(super) fn of_section(kind: Kind, own: &Settings, secrets: &Path) -> Result<Self, String> {
        let mut all = match (&own.credentials_secret_ref, &own.service_account_name) {
            (Some(secret), _) => Self::of_secret(kind, secret, secrets)?,
            (None, Some(_)) => Self::of(kind, environment())?,
            (None, None) => return Err("set credentialsSecretRef or serviceAccountName".to_owned()),
        };
        let virtual_host = own.path_style.map(|path_style| (!path_style).to_string());
        let checksum = (own.checksums == Some(true)).then_some("sha256");
        let implied = own.kms_key_id.as_ref().map(|_| "aws:kms");
        let encryption = own.server_side_encryption.as_deref().or(implied);
        for (name, value) in [
            (endpoint_variable(kind), own.endpoint.as_deref()),
            (AZURE_ACCOUNT, own.account.as_deref()),
            ("AWS_REGION", own.region.as_deref()),
            (VIRTUAL_HOST, virtual_host.as_deref()),
            ("AWS_CHECKSUM_ALGORITHM", checksum),
            ("AWS_ENDPOINT_URL_STS", own.sts_endpoint.as_deref()),
            ("AWS_SERVER_SIDE_ENCRYPTION", encryption),
            ("AWS_SSE_KMS_KEY_ID", own.kms_key_id.as_deref()),
        ] {
            all.set(name, value);
        }
        Ok(all)
    }

    fn of_secret(kind: Kind, secret: &Secret, secrets: &Path) -> Result<Self, String> {
        let mut all = Self::default();
        match kind {
            Kind::S3 => {
                let [id, key, token] = S3_KEYS;
                all.set(id, Some(&secret.required(secrets, id)?));
                all.set(key, Some(&secret.required(secrets, key)?));
                all.set(token, secret.line(secrets, token)?.as_deref());
            }
            Kind::Gcs => {
                let [key] = GCS_KEYS;
                let json = read(secrets, key)?.ok_or_else(|| secret.lacks(key))?;
                all.set(key, Some(unquote(&json)));
            }
            Kind::Azure => {
                for key in AZURE_KEYS {
                    all.set(key, secret.line(secrets, key)?.as_deref());
                }
            }
        }
        if all.0.is_empty() {
            return Err(secret.lacks(&keys(kind).join(" or ")));
        }
        Ok(all)
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_on)
    }

    /// An absent or empty value changes nothing.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>) {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            self.0.insert(name.to_owned(), value.to_owned());
        }
    }

    /// The variables that the library knows as keys of this type, with their values.
    pub(super) fn known<K: std::str::FromStr>(&self) -> impl Iterator<Item = (K, &str)> {
        let all = self.0.iter();
        all.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, &**value)))
    }
}

impl Secret {
    pub(super) fn required(&self, secrets: &Path, key: &str) -> Result<String, String> {
        self.line(secrets, key)?.ok_or_else(|| self.lacks(key))
    }

    fn line(&self, secrets: &Path, key: &str) -> Result<Option<String>, String> {
        let Some(value) = read(secrets, key)? else {
            return Ok(None);
        };
        if value.contains(char::is_control) {
            let secret = &self.name;
            return Err(format!("{key} in Secret {secret} must be one line of text"));
        }
        let value = unquote(&value);
        Ok((!value.is_empty()).then(|| value.to_owned()))
    }

    pub(super) fn lacks(&self, key: &str) -> String {
        format!("Secret {} does not exist or has no {key}", self.name)
    }
}

/// Reads a switch as the library does.
pub(super) fn is_on(value: &str) -> bool {
    ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str())
}

fn prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::S3 => "AWS_",
        Kind::Gcs => "GOOGLE_",
        Kind::Azure => "AZURE_",
    }
}

fn keys(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::S3 => &S3_KEYS,
        Kind::Gcs => &GCS_KEYS,
        Kind::Azure => &AZURE_KEYS,
    }
}

pub(super) fn endpoint_variable(kind: Kind) -> &'static str {
    match kind {
        Kind::S3 => S3_ENDPOINT,
        Kind::Gcs => GCS_ENDPOINT,
        Kind::Azure => AZURE_ENDPOINT,
    }
}

fn environment() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

/// Drops the quotes that `--env-file` and `kubectl create secret --from-env-file` keep.
pub(super) fn unquote(value: &str) -> &str {
    let within = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    within('"').or_else(|| within('\'')).unwrap_or(value)
}

/// A Secret's value, without the byte order mark and the final newline that editors add.
pub(super) fn read(secrets: &Path, key: &str) -> Result<Option<String>, String> {
    let bytes = match fs::read(secrets.join(key)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read {key}: {error}")),
    };
    let text = crate::text_file::decode(&bytes);
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(format!(
            "{key} is not text: a Secret's data takes base64, and its stringData plain text"
        ));
    }
    let value = text.trim();
    Ok((!value.is_empty()).then(|| value.to_owned()))
}
