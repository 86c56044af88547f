//! Refuses an answer to a listing that is no listing, or that cannot be continued.
//!
//! A service or a proxy may send an error or a web page with the status 200. The library ignores
//! unknown elements, and would take that for an empty folder: a restore would then end too early.

use async_trait::async_trait;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

/// A client that checks the listings which it receives.
#[derive(Debug)]
pub(super) struct Checked(pub HttpClient);

#[async_trait]
impl HttpService for Checked {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut query = request.uri().query().unwrap_or_default().split('&');
        let is_listing = query.any(|pair| matches!(pair, "list-type=2" | "comp=list"));
        let response = self.0.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        match defect(&String::from_utf8_lossy(&body)) {
            Some(why) => Err(HttpError::new_boxed(HttpErrorKind::Interrupted, why.into())),
            None => Ok(HttpResponse::from_parts(head, body.into())),
        }
    }
}

fn defect(document: &str) -> Option<&'static str> {
    // Services differ in the root's name, as in ListBucketResult and EnumerationResults.
    let mut tags = document.split('<').skip(1);
    let root = tags.find(|tag| !tag.starts_with(['?', '!']));
    let name = root.and_then(|tag| tag.split([' ', '>']).next());
    if !name.is_some_and(|name| name.contains("List") || name.contains("Result")) {
        return Some("the answer to a listing is another document");
    }

    let token = document.split_once("<NextContinuationToken>");
    let has_token = token.is_some_and(|(_, rest)| !rest.trim_start().starts_with("</"));
    let is_dead_end = document.contains("<IsTruncated>true<") && !has_token;
    is_dead_end.then_some("the listing is incomplete, and names no next page (ListObjectsV2)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_listing_or_one_with_a_next_page_is_sound() {
        let truncated = "<ListBucketResult><IsTruncated>true</IsTruncated>";
        for (document, is_sound) in [
            (
                "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"s3\"/>",
                true,
            ),
            ("\u{feff}<?xml?><EnumerationResults><Blobs/>", true),
            (&format!("{truncated}<NextContinuationToken>a<"), true),
            (truncated, false),
            (&format!("{truncated}<NextContinuationToken></"), false),
            (
                "<?xml?><Error><Message>ListObjects failed</Message></Error>",
                false,
            ),
            ("<!DOCTYPE html><html><title>Result</title></html>", false),
            ("", false),
        ] {
            assert_eq!(defect(document).is_none(), is_sound, "{document}");
        }
    }
}
