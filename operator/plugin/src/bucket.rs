//! Turns the URL of a bucket, flags and a store's settings into a section of a StoreCluster.

use anyhow::{Context as _, Result, ensure};
use ballast_operator_core::crd::{BucketStorage, BucketTarget};
use clap::Args;
use serde_json::{Map, Value, json};

/// Each kind's scheme, its section, and the field that names its bucket.
pub(super) const KINDS: [(&str, &str, &str); 3] = [
    ("s3://", "s3", "bucket"),
    ("gs://", "gcs", "bucket"),
    ("az://", "azure", "container"),
];

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "With --from URL")]
pub(super) struct BucketArgs {
    /// URL of the service. Defaults to that of Amazon, Google or Azure.
    #[arg(long)]
    endpoint: Option<String>,
    /// Region of an S3 bucket.
    #[arg(long)]
    region: Option<String>,
    /// The storage account of an Azure container.
    #[arg(long)]
    account: Option<String>,
    /// The Secret with the credentials, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long)]
    credentials_secret: Option<String>,
    /// The ServiceAccount whose identity may read the bucket.
    #[arg(long)]
    pub service_account: Option<String>,
    /// The Secret whose ca.crt signed the service's certificate.
    #[arg(long)]
    ca_secret: Option<String>,
    /// URL of the HTTP proxy through which pods reach the service.
    #[arg(long)]
    proxy: Option<String>,
}

/// An object or a folder in a bucket.
pub(super) struct Place {
    /// `s3`, `gcs` or `azure`.
    pub kind: &'static str,
    /// The section of that name, as JSON, so that fields which this release does not know are kept.
    pub settings: Map<String, Value>,
    pub key: String,
}

pub(super) fn is_url(text: &str) -> bool {
    KINDS.iter().any(|(scheme, ..)| text.starts_with(scheme))
}

/// The flags that reach this bucket, each after a space.
pub(super) fn flags_of(bucket: &BucketTarget) -> String {
    let settings = json!(bucket);
    let flags = [
        ("endpoint", "/endpoint"),
        ("region", "/region"),
        ("account", "/account"),
        ("credentials-secret", "/credentialsSecretRef/name"),
        ("service-account", "/serviceAccountName"),
        ("ca-secret", "/caSecretRef/name"),
        ("proxy", "/proxy/url"),
    ];
    let given = flags.iter().filter_map(|(flag, field)| {
        Some(format!(" --{flag} {}", settings.pointer(field)?.as_str()?))
    });
    given.collect()
}

impl BucketArgs {
    /// The Secrets that the flags name.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &String> {
        self.credentials_secret.iter().chain(&self.ca_secret)
    }

    /// The place that `url` names. The flags override the settings in `backup`, which is the
    /// section of a store's spec, or null.
    pub(super) fn place(&self, url: &str, backup: &Value) -> Result<Place> {
        let known = KINDS.iter().find(|(scheme, ..)| url.starts_with(scheme));
        let &(scheme, kind, field) = known.context("--from takes an s3://, gs:// or az:// URL")?;
        let path = &url[scheme.len()..];
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        ensure!(!bucket.is_empty(), "--from names no bucket");
        ensure!(
            self.region.is_none() || kind == "s3",
            "--region is only for s3://"
        );
        ensure!(
            self.account.is_none() || kind == "azure",
            "--account is only for az://"
        );
        let sections = [
            &backup["storage"][kind],
            &backup["archive"]["storage"][kind],
        ];
        let sections = sections.iter().filter_map(|section| section.as_object());
        let inherited = sections.min_by_key(|section| section.get(field) != Some(&json!(bucket)));
        let mut settings = inherited.cloned().unwrap_or_default();
        settings.remove("prefix");
        settings.insert(field.to_owned(), json!(bucket));
        self.override_in(&mut settings);
        let has = |field| settings.contains_key(field);
        ensure!(
            has("credentialsSecretRef") || has("serviceAccountName"),
            "give --credentials-secret or --service-account to read the bucket"
        );
        ensure!(kind != "azure" || has("account"), "az:// needs --account");
        let key = key.to_owned();
        Ok(Place {
            kind,
            settings,
            key,
        })
    }

    /// Makes the section `backup` of a store's spec reach the bucket of `place` as the flags say.
    pub(super) fn adapt(&self, backup: &mut Value, place: &Place) {
        let kind = place.kind;
        for pointer in [
            format!("/storage/{kind}"),
            format!("/archive/storage/{kind}"),
        ] {
            let section = backup.pointer_mut(&pointer).and_then(Value::as_object_mut);
            let is_same = |it: &&mut Map<_, _>| {
                (KINDS.iter()).all(|(.., field)| it.get(*field) == place.settings.get(*field))
            };
            if let Some(section) = section.filter(is_same) {
                self.override_in(section);
            }
        }
    }

    fn override_in(&self, settings: &mut Map<String, Value>) {
        if self.service_account.is_some() {
            settings.remove("credentialsSecretRef");
        }
        let secret = |name: &String| json!({ "name": name });
        for (field, value) in [
            ("endpoint", json!(self.endpoint)),
            ("region", json!(self.region)),
            ("account", json!(self.account)),
            ("serviceAccountName", json!(self.service_account)),
            (
                "credentialsSecretRef",
                json!(self.credentials_secret.as_ref().map(secret)),
            ),
            (
                "proxy",
                json!(self.proxy.as_ref().map(|url| json!({ "url": url }))),
            ),
            ("caSecretRef", json!(self.ca_secret.as_ref().map(secret))),
        ] {
            if !value.is_null() {
                settings.insert(field.to_owned(), value);
            }
        }
    }
}

impl Place {
    /// The bucket as a `storage` section.
    pub(super) fn storage(&self) -> Value {
        json!({ self.kind: self.settings })
    }

    pub(super) fn bucket(&self) -> Result<BucketTarget> {
        let storage: BucketStorage = serde_json::from_value(self.storage())?;
        storage.bucket().context("the URL names no bucket")
    }
}
