//! Configures the S3 client from a StoreCluster's settings and the Secrets that the pod mounts.

use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::{Certificate, ClientOptions, RetryConfig};

use crate::crd::{S3Target, SecretRef};

/// The keys of `credentialsSecretRef`. The last is optional.
pub const CREDENTIAL_KEYS: [&str; 3] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];
/// The key of `caSecretRef`.
pub const CA_KEY: &str = "ca.crt";
/// Time allowed for a response to begin, which includes sending a part, and between its chunks.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Counted from the start of a request, so it also limits how late a broken download resumes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn build(target: &S3Target, secrets: &Path) -> Result<AmazonS3, Box<dyn Error>> {
    // An error means that a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Amazon's wildcard certificate does not cover a bucket with a dot.
    let path_style = target
        .path_style
        .unwrap_or(target.endpoint.is_some() || target.bucket.contains('.'));
    let mut builder = authenticated(target, secrets)?
        .with_bucket_name(&target.bucket)
        .with_virtual_hosted_style_request(!path_style)
        .with_client_options(options(target, secrets)?)
        .with_retry(RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        })
        // Some services lack DeleteObjects.
        .with_disable_bulk_delete(true);
    if let Some(endpoint) = &target.endpoint {
        builder = builder.with_endpoint(base_url(endpoint, &target.bucket, path_style)?);
    }
    if let Some(region) = &target.region {
        builder = builder.with_region(region);
    }
    if target.checksums == Some(true) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    Ok(builder.build()?)
}

/// The library adds the bucket to an endpoint only in path style.
fn base_url(endpoint: &str, bucket: &str, path_style: bool) -> Result<String, String> {
    let mut url = endpoint.trim_end_matches('/').to_owned();
    if !path_style {
        url = url.replacen("://", &format!("://{bucket}."), 1);
    }
    if reqwest::Url::parse(&url).is_err() || url.parse::<http::Uri>().is_err() {
        return Err(format!("endpoint {url} is not a valid URL"));
    }
    Ok(url)
}

/// An incomplete Secret is an error: it never falls back to the identity of the pod or its node.
fn authenticated(target: &S3Target, secrets: &Path) -> Result<AmazonS3Builder, String> {
    let Some(secret) = &target.credentials_secret_ref else {
        return match target.service_account_name {
            Some(_) => Ok(AmazonS3Builder::from_env()),
            None => Err("set credentialsSecretRef or serviceAccountName".to_owned()),
        };
    };
    let line = |key| match read(secrets, key)? {
        Some(value) if value.contains(char::is_control) => Err(format!(
            "{key} in Secret {} must be one line of text",
            secret.name
        )),
        value => Ok(value),
    };
    let required = |key| line(key)?.ok_or_else(|| missing(secret, key));
    let [id, key, token] = CREDENTIAL_KEYS;
    let builder = AmazonS3Builder::new()
        .with_access_key_id(required(id)?)
        .with_secret_access_key(required(key)?);
    Ok(match line(token)? {
        Some(token) => builder.with_token(token),
        None => builder,
    })
}

fn options(target: &S3Target, secrets: &Path) -> Result<ClientOptions, Box<dyn Error>> {
    let is_plain = target
        .endpoint
        .as_ref()
        .is_some_and(|url| url.starts_with("http:"));
    let mut options = ClientOptions::new()
        .with_allow_http(is_plain)
        // A download takes as long as its size demands.
        .with_timeout_disabled()
        .with_read_timeout(READ_TIMEOUT);
    // The image may have no root certificates of its own.
    for root in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
        options = options.with_root_certificate(Certificate::from_der(root)?);
    }
    let Some(secret) = &target.ca_secret_ref else {
        return Ok(options);
    };
    let pem = read(secrets, CA_KEY)?.ok_or_else(|| missing(secret, CA_KEY))?;
    let own = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
    if own.is_empty() {
        return Err(format!(
            "{CA_KEY} in Secret {} is not a PEM certificate",
            secret.name
        )
        .into());
    }
    Ok(own
        .into_iter()
        .fold(options, ClientOptions::with_root_certificate))
}

/// A Secret's value, without the byte order mark and the final newline that editors add.
fn read(secrets: &Path, key: &str) -> Result<Option<String>, String> {
    match fs::read_to_string(secrets.join(key)) {
        Ok(text) => {
            let value = text.trim_start_matches('\u{feff}').trim();
            Ok((!value.is_empty()).then(|| value.to_owned()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {key}: {error}")),
    }
}

fn missing(secret: &SecretRef, key: &str) -> String {
    format!("Secret {} does not exist or has no {key}", secret.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_joins_the_host_name_unless_path_style_is_used() {
        let url = |path_style| base_url("https://s3.test:9000/", "b", path_style).unwrap();
        assert_eq!(url(true), "https://s3.test:9000");
        assert_eq!(url(false), "https://b.s3.test:9000");
        assert!(base_url("https://s3.test:port", "b", true).is_err());
    }
}
