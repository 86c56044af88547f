//! Configures the S3 client from a StoreCluster's settings and the Secrets that the pod mounts.

use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::{Certificate, ClientOptions, RetryConfig};

use crate::crd::{ProxySpec, S3Target, SecretRef};

/// The keys of `credentialsSecretRef`. The last is optional.
pub const CREDENTIAL_KEYS: [&str; 3] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];
/// The key of `caSecretRef`.
pub const CA_KEY: &str = "ca.crt";
/// The keys of `proxy.credentialsSecretRef`.
pub const PROXY_KEYS: [&str; 2] = ["PROXY_USERNAME", "PROXY_PASSWORD"];
/// Time allowed for a response to begin, which includes sending a part, and between its chunks.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The link-local services that give a pod its identity. No proxy can reach them.
const NEVER_PROXIED: &str = "169.254.0.0/16,fd00:ec2::/32";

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
        // `s3_retry` repeats requests.
        .with_retry(RetryConfig {
            max_retries: 0,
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
    let implied = target.kms_key_id.as_ref().map(|_| "aws:kms");
    for (setting, value) in [
        (
            "server_side_encryption",
            target.server_side_encryption.as_deref().or(implied),
        ),
        ("sse_kms_key_id", target.kms_key_id.as_deref()),
    ] {
        if let Some(value) = value {
            builder = builder.with_config(setting.parse()?, value);
        }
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
        if target.service_account_name.is_none() {
            return Err("set credentialsSecretRef or serviceAccountName".to_owned());
        }
        let builder = AmazonS3Builder::from_env();
        return Ok(match &target.sts_endpoint {
            Some(url) => builder.with_config(AmazonS3ConfigKey::StsEndpoint, url),
            None => builder,
        });
    };
    let required = |key| required(secrets, secret, key);
    let [id, key, token] = CREDENTIAL_KEYS;
    let builder = AmazonS3Builder::new()
        .with_access_key_id(required(id)?)
        .with_secret_access_key(required(key)?);
    Ok(match line(secrets, secret, token)? {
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
    if let Some(proxy) = &target.proxy {
        let excluded = proxy.no_proxy.as_deref().unwrap_or_default();
        options = options
            .with_proxy_url(proxy_url(proxy, secrets)?)
            .with_proxy_excludes(format!("{NEVER_PROXIED},{}", excluded.replace("*.", ".")));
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

fn proxy_url(proxy: &ProxySpec, secrets: &Path) -> Result<String, String> {
    let invalid = || format!("proxy.url {} is not a valid URL", proxy.url);
    let mut url = reqwest::Url::parse(&proxy.url).map_err(|_| invalid())?;
    if let Some(secret) = &proxy.credentials_secret_ref {
        // The setters escape all but the percent sign.
        let [user, password] = PROXY_KEYS
            .map(|key| required(secrets, secret, key).map(|value| value.replace('%', "%25")));
        url.set_username(&user?).map_err(|()| invalid())?;
        url.set_password(Some(&password?)).map_err(|()| invalid())?;
    }
    Ok(url.into())
}

fn required(secrets: &Path, secret: &SecretRef, key: &str) -> Result<String, String> {
    line(secrets, secret, key)?.ok_or_else(|| missing(secret, key))
}

/// A value of one line, without the quotes that `kubectl create secret --from-env-file` keeps.
fn line(secrets: &Path, secret: &SecretRef, key: &str) -> Result<Option<String>, String> {
    let Some(value) = read(secrets, key)? else {
        return Ok(None);
    };
    if value.contains(char::is_control) {
        let secret = &secret.name;
        return Err(format!("{key} in Secret {secret} must be one line of text"));
    }
    let within = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    let value = within('"').or_else(|| within('\'')).unwrap_or(&value);
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

/// A Secret's value, without the byte order mark and the final newline that editors add.
fn read(secrets: &Path, key: &str) -> Result<Option<String>, String> {
    let bytes = match fs::read(secrets.join(key)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read {key}: {error}")),
    };
    let text = if bytes.starts_with(b"\xff\xfe") {
        // Windows PowerShell writes files in UTF-16.
        let units = bytes.as_chunks().0.iter().copied().map(u16::from_le_bytes);
        char::decode_utf16(units).map(Result::ok).collect()
    } else {
        String::from_utf8(bytes).ok()
    };
    let text = text.ok_or_else(|| {
        format!("{key} is not text: a Secret's data takes base64, and its stringData plain text")
    })?;
    let value = text.trim_start_matches('\u{feff}').trim();
    Ok((!value.is_empty()).then(|| value.to_owned()))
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

    #[test]
    fn a_web_identity_is_exchanged_at_the_configured_service() {
        let target = S3Target {
            service_account_name: Some("backup".to_owned()),
            sts_endpoint: Some("https://sts.test".to_owned()),
            ..S3Target::default()
        };
        let builder = authenticated(&target, Path::new("/nonexistent")).unwrap();
        let configured = builder.get_config_value(&AmazonS3ConfigKey::StsEndpoint);
        assert_eq!(configured, target.sts_endpoint);
    }
}
