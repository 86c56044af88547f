//! Tests a bucket in a directory and in memory, and the clients' configuration.
//!
//! No test here sends a request. The operator's tests run the clients against a service.

use std::os::unix::fs::PermissionsExt;

use object_store::aws::AmazonS3ConfigKey;
use object_store::memory::InMemory;
use tempfile::TempDir;

use super::location::Kind;
use super::settings::Variables;
use super::*;

fn location(path: &Path) -> Location {
    path.to_str().unwrap().parse().unwrap()
}

fn in_directory(path: &Path) -> Bucket {
    Bucket::create(&location(path), None, Path::new("")).unwrap()
}

fn both(directory: &TempDir) -> [Bucket; 2] {
    let in_memory = Bucket::in_store(Arc::new(InMemory::new()));
    [in_directory(directory.path()), in_memory].map(|bucket| bucket.folder("prod"))
}

async fn keys(bucket: &Bucket, folder: &str, after: Option<&str>) -> Vec<String> {
    let listed = bucket.list(folder, after, |object| Some(object.key));
    let mut keys = listed.await.unwrap();
    keys.sort();
    keys
}

#[tokio::test]
async fn keys_are_relative_to_the_folder_and_a_listing_stays_inside_it() {
    let directory = TempDir::new().unwrap();
    for bucket in both(&directory) {
        for key in ["a.json", "t/log/1/x", "t/log/2/y", "t/log2/z", "t/a %41#b"] {
            bucket.put(key, key.into()).await.unwrap();
        }
        let log = ["t/log/1/x", "t/log/2/y"];
        assert_eq!(keys(&bucket, "t/log", None).await, log);
        assert_eq!(keys(&bucket, "t/log/", Some(log[0])).await, log[1..]);
        assert_eq!(keys(&bucket.folder("t/log/2"), "", None).await, ["y"]);
        assert_eq!(keys(&bucket, "none", None).await, [""; 0]);
        let (mut folders, objects) = bucket.children("t").await.unwrap();
        folders.sort();
        assert_eq!(folders, ["log", "log2"]);
        assert_eq!((&*objects[0].key, objects[0].bytes), ("t/a %41#b", 9));
        assert!(bucket.uri("").ends_with("/prod"));
        assert!(bucket.put("t/../../x", "".into()).await.is_err());
    }
}

#[tokio::test]
async fn a_missing_object_is_no_error_and_an_oversized_one_is() {
    let directory = TempDir::new().unwrap();
    for bucket in both(&directory) {
        assert_eq!(bucket.check("t/probe").await.unwrap(), Deletion::Frees);
        bucket.put("t/a", "four".into()).await.unwrap();
        assert_eq!(bucket.get("t/a", 4).await.unwrap().unwrap(), "four");
        assert!(bucket.get("t/a", 3).await.unwrap_err().is_too_large());
        let full = bucket.download("t/a", |_| Err(io::ErrorKind::StorageFull.into()));
        assert!(full.await.unwrap_err().to_string().contains("no storage"));
        for _ in 0..2 {
            bucket.delete("t/a").await.unwrap();
        }
        assert_eq!(bucket.get("t/a", 4).await.unwrap(), None);
        assert_eq!(bucket.size("t/a").await.unwrap(), None);
        assert!(!bucket.download("t/a", |_| Ok(())).await.unwrap());
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn an_upload_appears_whole_at_its_end_or_not_at_all() {
    let content: Vec<u8> = (0..17).flat_map(|byte| vec![byte; 1 << 20]).collect();
    let directory = TempDir::new().unwrap();
    for bucket in both(&directory) {
        for length in [0, 8 << 20, 16 << 20, content.len()] {
            let mut upload = bucket.upload("base", 0);
            for chunk in content[..length].chunks(3_000_000) {
                upload.write(chunk).await.unwrap();
            }
            assert_eq!(keys(&bucket, "", None).await, [""; 0]);
            upload.finish().await.unwrap();
            let stored = bucket.get("base", u64::MAX).await.unwrap().unwrap();
            assert!(stored == content[..length]);
            bucket.delete("base").await.unwrap();
        }
        let mut upload = bucket.upload("base", 0);
        upload.write(&content).await.unwrap();
        upload.abort().await;
        assert_eq!(keys(&bucket, "", None).await, [""; 0]);
    }
    let left = fs::read_dir(directory.path().join("prod")).unwrap();
    assert_eq!(left.count(), 0);
}

#[tokio::test]
async fn a_directory_is_private_and_one_that_is_gone_is_not_taken_for_empty() {
    let parent = TempDir::new().unwrap();
    let path = parent.path().join("new/archive");
    let error = Bucket::open(&location(&path), None, Path::new("")).unwrap_err();
    assert!(error.to_string().ends_with("the directory does not exist"));
    let bucket = in_directory(&path);
    assert_eq!(bucket.uri(""), path.to_str().unwrap());
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    fs::remove_dir(&path).unwrap();
    assert!(bucket.get("a", 1).await.is_err());
    assert!(bucket.children("").await.is_err());
    assert!(bucket.put("a", "".into()).await.is_err() && !path.exists());
    fs::write(&path, "").unwrap();
    let error = Bucket::create(&location(&path), None, Path::new("")).unwrap_err();
    assert!(error.to_string().ends_with("it is a file, not a directory"));
}

/// Parses `NAME=value` pairs that are separated by commas.
fn variables(kind: Kind, text: &str) -> Result<Variables, String> {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    Variables::of(kind, pairs.map(|(name, value)| (name.into(), value.into())))
}

fn adviser(kind: Kind, text: &str) -> Outcome<Adviser> {
    Ok(client::build_from(variables(kind, text)?, kind, "b", None, Path::new(""))?.1)
}

const S3: &str = "AWS_ACCESS_KEY_ID=id,AWS_SECRET_ACCESS_KEY=key,AWS_ENDPOINT=http://s3.test";
const AZURE: &str = "AZURE_STORAGE_ACCOUNT=me,AZURE_ENDPOINT=http://azure.test/me";

#[test]
fn variables_work_under_their_usual_names_and_in_quotes() {
    let text = "AWS_ENDPOINT_URL=\"http://a.test\"\r,AWS_ENDPOINT=b,AWS_REGION=,\
                AWS_DEFAULT_REGION='eu'";
    let all = variables(Kind::S3, text).unwrap();
    assert_eq!(all.get("AWS_ENDPOINT_URL_S3"), Some("http://a.test"));
    assert_eq!(all.get("AWS_REGION"), Some("eu"));
    let text = "AZURE_STORAGE_CONNECTION_STRING=DefaultEndpointsProtocol=https;AccountName=me;\
                AccountKey=a2V5cw==;EndpointSuffix=core.test";
    let all = variables(Kind::Azure, text).unwrap();
    assert_eq!(all.get(AZURE_KEYS[0]), Some("a2V5cw=="));
    let client = adviser(Kind::Azure, text).unwrap();
    assert_eq!(client.endpoint.unwrap(), "https://me.blob.core.test");
    assert!(!client.asks_metadata);
}

#[test]
fn incomplete_variables_are_named_before_any_request() {
    let key = GCS_KEYS[0];
    for (kind, text, advice) in [
        (
            Kind::S3,
            "AWS_ENDPOINT=http://s3.test",
            "set AWS_ACCESS_KEY",
        ),
        (Kind::S3, "AWS_EC2_METADATA_DISABLED=true", "no credentials"),
        (
            Kind::S3,
            "AWS_SECRET_ACCESS_KEY=k",
            "AWS_ACCESS_KEY_ID is not",
        ),
        (Kind::S3, "AWS_SECRET_ACCESS_KEY=a\nb", "must be one line"),
        (
            Kind::S3,
            "AWS_ENDPOINT=minio:9000",
            "AWS_ENDPOINT_URL is not",
        ),
        (Kind::S3, "AWS_REGION=EU (Ireland)", "AWS_REGION must be"),
        (
            Kind::S3,
            &format!("{S3},AWS_CA_BUNDLE=/dev/null"),
            "not a PEM",
        ),
        (Kind::Gcs, "GOOGLE_BASE_URL=http://g.test", "set GOOGLE_APP"),
        (
            Kind::Gcs,
            &format!("{key}=/etc/key.json"),
            "must be the JSON",
        ),
        (Kind::Azure, "", "set AZURE_STORAGE_ACCOUNT_NAME"),
        (Kind::Azure, AZURE, "set AZURE_STORAGE_ACCOUNT_KEY"),
        (
            Kind::Azure,
            &format!("{AZURE},AZURE_CLIENT_SECRET=s"),
            "_ID is",
        ),
        (
            Kind::Azure,
            &format!("{AZURE},AZURE_STORAGE_KEY=*"),
            "unusable",
        ),
    ] {
        let error = adviser(kind, text).err().unwrap().to_string();
        assert!(error.contains(advice), "{text}: {error}");
    }
}

#[test]
fn without_a_section_advice_names_the_variables() {
    let azure = format!("{AZURE},AZURE_STORAGE_KEY=a2V5");
    let s3 = adviser(Kind::S3, S3).unwrap();
    let azure = adviser(Kind::Azure, &azure).unwrap();
    for (client, status, code, advice) in [
        (&s3, 403, "InvalidAccessKeyId", "check AWS_ACCESS_KEY_ID"),
        (&s3, 400, "AuthorizationHeaderMalformed", "check AWS_REGION"),
        (&s3, 404, "NoSuchBucket", "check the bucket's name"),
        (&azure, 404, "ContainerNotFound", "check the container's"),
        (&azure, 403, "AuthenticationFailed", "check AZURE_STORAGE_"),
    ] {
        let body = format!("<Code>{code}</Code><Message>No.\nRequestId:1</Message>");
        let failure = format!("non-2xx status code: {status}: {body}").into();
        let error = BucketError::new("read", "URI".to_owned(), &failure, Some(client));
        let start = format!("cannot read URI: {code}: No; {advice}");
        assert!(error.to_string().starts_with(&start), "{error}");
        assert_eq!(error.is_refusal(), status == 403);
    }
}

#[test]
fn the_bucket_joins_the_host_name_unless_path_style_is_used() {
    let url = client::with_bucket("https://s3.test:9000", "b");
    assert_eq!(url.unwrap(), "https://b.s3.test:9000");
    assert!(client::with_bucket("https://[::1]:9000", "b").is_err());
}

#[test]
fn a_web_identity_is_exchanged_at_the_configured_service() {
    let section = r#"{"serviceAccountName": "backup", "stsEndpoint": "https://sts.test"}"#;
    let settings = serde_json::from_str(section).unwrap();
    let all = Variables::of_section(Kind::S3, &settings, Path::new("")).unwrap();
    let wanted = (AmazonS3ConfigKey::StsEndpoint, "https://sts.test");
    assert!(all.known().any(|pair| pair == wanted));
}
