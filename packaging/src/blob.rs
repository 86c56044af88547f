//! Names a part of an image by its digest.

use anyhow::Result;
use serde_json::json;
use sha2::{Digest as _, Sha256};

pub(crate) struct Blob {
    pub(crate) bytes: Vec<u8>,
    pub(crate) digest: String,
}

impl Blob {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&bytes)));
        Self { bytes, digest }
    }

    pub(crate) fn of_json(value: &serde_json::Value) -> Result<Self> {
        Ok(Self::new(serde_json::to_vec(value)?))
    }

    pub(crate) fn path(&self) -> String {
        self.digest.replace("sha256:", "blobs/sha256/")
    }

    pub(crate) fn descriptor(&self, media_type: &str) -> serde_json::Value {
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.bytes.len() })
    }
}
