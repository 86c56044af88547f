//! An S3 bucket in memory that answers each request after a fixed time, as a distant one does.
//!
//! It lists at most a thousand names a page, as Amazon's does. It checks no credentials, and takes
//! no upload in parts. MinIO would spend the machine on listing a week's objects from its disk.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use anyhow::Result;
use ballast_e2e::servers::archiver::Archive;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

const PAGE_NAMES: usize = 1000;
const ROOT: &str = "/far";
/// After every time in an archive.
const WRITTEN: [&str; 2] = ["2100-01-01T00:00:00.000Z", "Fri, 01 Jan 2100 00:00:00 GMT"];

#[derive(Clone, Default)]
pub(crate) struct FarBucket(Arc<RwLock<BTreeMap<String, Bytes>>>);

impl FarBucket {
    pub(crate) fn put(&self, key: &str, content: Bytes) {
        let mut objects = self.0.write().expect("no holder panics");
        objects.insert(key.to_owned(), content);
    }

    /// Serves until the runtime ends. The archive is at the bucket's top.
    pub(crate) async fn serve(self, delay: Duration) -> Result<Archive> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let variables = vec![
            (
                "AWS_ENDPOINT_URL",
                format!("http://{}", listener.local_addr()?),
            ),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", "any".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "any".to_owned()),
        ];
        let service = service_fn(move |request| self.clone().answer(request, delay));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = stream.set_nodelay(true);
                let builder = http1::Builder::new();
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        Archive::at(format!("s3:/{ROOT}"), variables)
    }

    async fn answer(
        self,
        request: Request<Incoming>,
        delay: Duration,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.unwrap_or_default().to_bytes();
        tokio::time::sleep(delay).await;
        let key = head
            .uri
            .path()
            .trim_start_matches(ROOT)
            .trim_start_matches('/');
        let found = match head.method {
            Method::GET if key.is_empty() => Some(self.page(head.uri.query().unwrap_or_default())),
            Method::GET | Method::HEAD => {
                self.0.read().expect("no holder panics").get(key).cloned()
            }
            Method::PUT => {
                self.put(key, body);
                Some(Bytes::new())
            }
            _ => None,
        };
        let status = found
            .as_ref()
            .map_or(StatusCode::NOT_FOUND, |_| StatusCode::OK);
        let content = found.unwrap_or_default();
        let response = Response::builder().status(status).header("etag", "\"1\"");
        let response = response.header("last-modified", WRITTEN[1]);
        let response = response.header("content-length", content.len());
        Ok(response
            .body(content.into())
            .expect("the headers are valid"))
    }

    fn page(&self, query: &str) -> Bytes {
        let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect();
        let given = |name: &str| query.get(name).map(ToString::to_string);
        let prefix = given("prefix").unwrap_or_default();
        let after = given("continuation-token").or(given("start-after"));
        let mut from = after
            .filter(|it| *it >= prefix)
            .map_or(Included(prefix.clone()), Excluded);
        let objects = self.0.read().expect("no holder panics");
        let mut text = "<ListBucketResult>".to_owned();
        for count in 0.. {
            let next = objects.range((from.clone(), Unbounded)).next();
            let Some((key, content)) = next.filter(|it| it.0.starts_with(&prefix)) else {
                break;
            };
            if let (PAGE_NAMES, Excluded(last)) = (count, &from) {
                text += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
                break;
            }
            let slash = key[prefix.len()..]
                .find('/')
                .filter(|_| query.contains_key("delimiter"));
            if let Some(folder) = slash.map(|at| &key[..=prefix.len() + at]) {
                text += &format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>");
                from = Excluded(format!("{folder}~"));
            } else {
                let (size, time) = (content.len(), WRITTEN[0]);
                text += &format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>"
                );
                from = Excluded(key.clone());
            }
        }
        (text + "</ListBucketResult>").into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_at_most_a_thousand_names_and_the_next_begins_after_them() {
        let bucket = FarBucket::default();
        (0..1500).for_each(|number| bucket.put(&format!("a/{number:04}"), Bytes::new()));
        let page = |query| String::from_utf8(bucket.page(query).to_vec()).unwrap();
        let first = page("prefix=a%2F");
        assert_eq!(first.matches("<Key>").count(), PAGE_NAMES);
        assert!(first.contains("<NextContinuationToken>a/0999<"));
        let rest = page("prefix=a%2F&continuation-token=a%2F0999");
        assert_eq!(
            (rest.matches("<Key>").count(), rest.contains("Token")),
            (500, false)
        );
        assert_eq!(page("delimiter=%2F").matches("<Prefix>a/<").count(), 1);
    }
}
