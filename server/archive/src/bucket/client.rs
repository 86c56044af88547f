//! Builds the client of S3, Google Cloud Storage or Azure Blob Storage.
//!
//! Promises: a client asks a metadata service only if no credentials were given at all, and only
//! for its own cloud's endpoint. Incomplete credentials are an error.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, RetryConfig};

use super::Service;
use super::advice::{self, Adviser};
use super::connector::Connector;
use super::error::Outcome;
use super::location::Kind;
use super::settings::{
    AZURE_ACCOUNT, AZURE_KEYS, CA_KEY, GCS_KEYS, PROXY_KEYS, Proxy, S3_ENDPOINT, S3_KEYS, Settings,
    VIRTUAL_HOST, Variables, endpoint_variable, read,
};

/// The link-local services that give a pod its identity. No proxy can reach them.
const NEVER_PROXIED: &str = "169.254.0.0/16,fd00:ec2::/32";
/// Parts of the host names at which a cloud accepts its machines' identities.
const CLOUD_HOSTS: [&str; 4] = [".amazonaws.", ".api.aws", ".googleapis.", ".blob.core."];
/// Each of these gives credentials, or says where to get them.
const CREDENTIAL_SOURCES: [&str; 19] = [
    S3_KEYS[0],
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
    "AWS_SKIP_SIGNATURE",
    GCS_KEYS[0],
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "GOOGLE_BEARER_TOKEN",
    "GOOGLE_SKIP_SIGNATURE",
    AZURE_KEYS[0],
    AZURE_KEYS[1],
    "AZURE_STORAGE_TOKEN",
    "AZURE_CLIENT_SECRET",
    "AZURE_FEDERATED_TOKEN_FILE",
    "AZURE_USE_AZURE_CLI",
    "AZURE_STORAGE_USE_EMULATOR",
];
/// Each of these selects a service that cannot begin a listing in the middle.
const WITHOUT_OFFSETS: [&str; 2] = ["AWS_S3_EXPRESS", "AZURE_STORAGE_USE_EMULATOR"];
/// The first of each pair is useless without the second.
const COMPANIONS: [(&str, &str); 8] = [
    (S3_KEYS[0], S3_KEYS[1]),
    (S3_KEYS[1], S3_KEYS[0]),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ),
    ("AZURE_CLIENT_SECRET", "AZURE_CLIENT_ID"),
    ("AZURE_CLIENT_SECRET", "AZURE_TENANT_ID"),
    ("AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_ID"),
    ("AZURE_FEDERATED_TOKEN_FILE", "AZURE_TENANT_ID"),
];

pub(super) fn build(
    kind: Kind,
    bucket: &str,
    settings: Option<&Settings>,
    secrets: &Path,
) -> Outcome<(Arc<dyn Service>, Adviser)> {
    let variables = match settings {
        Some(settings) => Variables::of_section(kind, settings, secrets)?,
        None => Variables::standard(kind, secrets)?,
    };
    build_from(variables, kind, bucket, settings, secrets)
}

pub(super) fn build_from(
    mut variables: Variables,
    kind: Kind,
    bucket: &str,
    settings: Option<&Settings>,
    secrets: &Path,
) -> Outcome<(Arc<dyn Service>, Adviser)> {
    // An error means that a provider is installed already.
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let endpoint = variables.get(endpoint_variable(kind));
    let adviser = Adviser {
        kind,
        bucket: bucket.to_owned(),
        settings: settings.cloned(),
        endpoint: endpoint.map(|url| url.trim_end_matches('/').to_owned()),
        asks_metadata: !CREDENTIAL_SOURCES.iter().any(|name| variables.has(name)),
        lists_from_offset: !WITHOUT_OFFSETS.iter().any(|name| variables.is_on(name)),
    };
    variables.set(endpoint_variable(kind), adviser.endpoint.as_deref());
    check(&variables, &adviser)?;
    let options = options(&adviser, secrets)?;
    let connector = connector(&variables, settings, secrets)?;
    let service = match kind {
        Kind::S3 => s3(variables, bucket, options, connector)?,
        Kind::Gcs => gcs(&variables, bucket, options, connector)?,
        Kind::Azure => azure(&variables, bucket, options, connector)?,
    };
    Ok((service, adviser))
}

/// Refuses what the library would answer with a riddle or a search for an identity.
fn check(variables: &Variables, client: &Adviser) -> Result<(), String> {
    let name = |field| advice::name(client.kind, client.settings.is_some(), field);
    if client.endpoint.as_deref().is_some_and(|url| !is_url(url)) {
        return Err(format!(
            "{} is not a valid URL: write http://HOST:PORT or https://HOST, without credentials",
            name("endpoint")
        ));
    }
    let is_label = |text: &str| {
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        text.chars().all(is_allowed)
    };
    if !variables.get("AWS_REGION").is_none_or(is_label) {
        return Err(format!(
            "{} must be a code such as eu-west-1",
            name("region")
        ));
    }
    if client.kind == Kind::Azure
        && !variables.get(AZURE_ACCOUNT).is_some_and(is_label)
        && !variables.is_on("AZURE_STORAGE_USE_EMULATOR")
    {
        return Err(format!("set {} to the storage account", name("account")));
    }
    let is_alone = |(given, needed): &&(&str, &str)| variables.has(given) && !variables.has(needed);
    if let Some((given, needed)) = COMPANIONS.iter().find(is_alone) {
        return Err(format!("{given} is set, but {needed} is not"));
    }
    let is_foreign = |url: &String| !CLOUD_HOSTS.iter().any(|host| url.contains(host));
    let has_no_identity = client.endpoint.as_ref().is_some_and(is_foreign)
        || variables.is_on("AWS_EC2_METADATA_DISABLED");
    if client.asks_metadata && client.settings.is_none() && has_no_identity {
        let wanted = advice::credentials(client.kind);
        return Err(format!("no credentials are given: set {wanted}"));
    }
    Ok(())
}

fn is_url(text: &str) -> bool {
    let is_plain = |url: reqwest::Url| {
        matches!(url.scheme(), "http" | "https") && url.query().is_none() && !text.contains('@')
    };
    reqwest::Url::parse(text).is_ok_and(is_plain) && text.parse::<http::Uri>().is_ok()
}

fn s3(
    mut variables: Variables,
    bucket: &str,
    options: ClientOptions,
    connector: Connector,
) -> Outcome<Arc<dyn Service>> {
    // Amazon's wildcard certificate does not cover a bucket with a dot.
    let is_virtual_host = variables.is_on(VIRTUAL_HOST)
        || !(variables.has(VIRTUAL_HOST) || variables.has(S3_ENDPOINT) || bucket.contains('.'));
    if let Some(endpoint) = variables.get(S3_ENDPOINT).filter(|_| is_virtual_host) {
        variables.set(S3_ENDPOINT, Some(&with_bucket(endpoint, bucket)?));
    }
    let builder = AmazonS3Builder::new().with_client_options(options);
    let client = (variables.known())
        .fold(builder, |all, (key, value)| all.with_config(key, value))
        .with_bucket_name(bucket)
        .with_virtual_hosted_style_request(is_virtual_host)
        .with_http_connector(connector)
        .with_retry(no_retries())
        // Some services lack DeleteObjects.
        .with_disable_bulk_delete(true);
    Ok(Arc::new(client.build()?))
}

/// The library adds the bucket to an endpoint only in path style.
pub(super) fn with_bucket(endpoint: &str, bucket: &str) -> Result<String, String> {
    let url = endpoint.replacen("://", &format!("://{bucket}."), 1);
    if !is_url(&url) {
        return Err(format!("endpoint {url} is not a valid URL"));
    }
    Ok(url)
}

fn gcs(
    variables: &Variables,
    bucket: &str,
    options: ClientOptions,
    connector: Connector,
) -> Outcome<Arc<dyn Service>> {
    let [name] = GCS_KEYS;
    // The library's error could quote the key.
    let is_key = |json: &str| {
        serde_json::from_str::<serde_json::Value>(json)
            .is_ok_and(|key| key["private_key"].is_string() && key["client_email"].is_string())
    };
    if !variables.get(name).is_none_or(is_key) {
        return Err(format!("{name} must be the JSON of a service account's key").into());
    }
    // As in the library, because a key may name an emulator.
    let options = options.with_allow_http(true);
    let builder = GoogleCloudStorageBuilder::new().with_client_options(options);
    let client = (variables.known())
        .fold(builder, |all, (key, value)| all.with_config(key, value))
        .with_bucket_name(bucket)
        .with_http_connector(connector)
        .with_retry(no_retries())
        // A batch goes to Google's JSON API, whose errors `error.rs` cannot read.
        .with_disable_bulk_delete(true);
    let unusable = |error| format!("the Google credentials are unusable: {error}");
    Ok(Arc::new(client.build().map_err(unusable)?))
}

fn azure(
    variables: &Variables,
    name: &str,
    options: ClientOptions,
    connector: Connector,
) -> Outcome<Arc<dyn Service>> {
    let builder = MicrosoftAzureBuilder::new().with_client_options(options);
    let client = (variables.known())
        .fold(builder, |all, (key, value)| all.with_config(key, value))
        .with_container_name(name)
        .with_http_connector(connector)
        .with_retry(no_retries());
    let unusable = |error| format!("the Azure credentials are unusable: {error}");
    Ok(Arc::new(client.build().map_err(unusable)?))
}

/// `retry.rs` repeats requests.
fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

fn options(client: &Adviser, secrets: &Path) -> Outcome<ClientOptions> {
    let endpoint = client.endpoint.as_deref().unwrap_or_default();
    let mut options = ClientOptions::new()
        .with_allow_http(endpoint.to_ascii_lowercase().starts_with("http:"))
        // `retry.rs` bounds each request.
        .with_timeout_disabled();
    let settings = client.settings.as_ref();
    if let Some(proxy) = settings.and_then(|settings| settings.proxy.as_ref()) {
        let excluded = proxy.excluded.as_deref().unwrap_or_default();
        options = options
            .with_proxy_url(proxy_url(proxy, secrets)?)
            .with_proxy_excludes(format!("{NEVER_PROXIED},{}", excluded.replace("*.", ".")));
    }
    Ok(options)
}

fn connector(
    variables: &Variables,
    settings: Option<&Settings>,
    secrets: &Path,
) -> Result<Connector, String> {
    let ca_secret = settings.and_then(|settings| settings.ca_secret_ref.as_ref());
    let (name, pem) = if let Some(secret) = ca_secret {
        let pem = read(secrets, CA_KEY)?.ok_or_else(|| secret.lacks(CA_KEY))?;
        (format!("{CA_KEY} in Secret {}", secret.name), pem.into())
    } else if let Some(path) = variables.get("AWS_CA_BUNDLE") {
        let name = format!("AWS_CA_BUNDLE {path}");
        let pem = fs::read(path).map_err(|error| format!("cannot read {name}: {error}"))?;
        (name, pem)
    } else {
        return Ok(Connector::default());
    };
    Connector::trusting(&pem).ok_or_else(|| format!("{name} is not a PEM certificate"))
}

fn proxy_url(proxy: &Proxy, secrets: &Path) -> Result<String, String> {
    let invalid = || format!("proxy.url {} is not a valid URL", proxy.url);
    let mut url = reqwest::Url::parse(&proxy.url).map_err(|_| invalid())?;
    if let Some(secret) = &proxy.credentials_secret_ref {
        // The setters escape all but the percent sign.
        let [user, password] = PROXY_KEYS
            .map(|key| secret.required(secrets, key))
            .map(|value| value.map(|value| value.replace('%', "%25")));
        url.set_username(&user?).map_err(|()| invalid())?;
        url.set_password(Some(&password?)).map_err(|()| invalid())?;
    }
    Ok(url.into())
}
