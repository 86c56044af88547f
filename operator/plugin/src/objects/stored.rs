//! Recognises a value that kube-apiserver has stored, and reads its metadata or all of it.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_text::kube_value::{self, Encoding, FrameError, PROTOBUF_MAGIC};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{decode, wire};

#[derive(Clone, Debug, PartialEq)]
pub enum Stored {
    /// Most built-in kinds. `raw` is the object's message, whose field 1 is its metadata.
    Protobuf {
        api_version: String,
        kind: String,
        raw: Vec<u8>,
    },
    /// Custom resources, CRDs and APIServices. A CRD is stored as v1beta1, which no API server
    /// accepts any more: `to_json` converts it.
    Json(Value),
    /// Custom resources under an alpha feature gate.
    Cbor,
    /// Encrypted at rest by kube-apiserver.
    Encrypted,
}

impl Stored {
    /// Takes a value as it is in the store, compressed or not.
    pub fn parse(value: &[u8]) -> Result<Self> {
        Self::parse_unpacked(&kube_value::unpack(value)?)
    }

    pub(super) fn parse_unpacked(value: &[u8]) -> Result<Self> {
        match Encoding::of(value) {
            Encoding::Protobuf => Self::unwrap(&value[PROTOBUF_MAGIC.len()..])
                .context("the protobuf envelope is damaged"),
            Encoding::Encrypted => Ok(Self::Encrypted),
            Encoding::Cbor => Ok(Self::Cbor),
            Encoding::Json => {
                let object: Value = serde_json::from_slice(value).unwrap_or_default();
                ensure!(
                    object["kind"].is_string() && object["metadata"].is_object(),
                    "the value is not a Kubernetes object"
                );
                Ok(Self::Json(object))
            }
        }
    }

    fn unwrap(envelope: &[u8]) -> Result<Self> {
        let envelope = wire::fields(envelope)?;
        let type_meta = wire::fields(wire::bytes(&envelope, 1))?;
        let text = |number| String::from_utf8(wire::bytes(&type_meta, number).to_vec());
        Ok(Self::Protobuf {
            api_version: text(1)?,
            kind: text(2)?,
            raw: wire::bytes(&envelope, 2).to_vec(),
        })
    }

    /// The metadata, without decoding the rest. It has no resource version.
    pub fn meta(&self) -> Result<ObjectMeta> {
        Ok(match self {
            Self::Protobuf { raw, .. } => serde_json::from_value(decode::metadata(raw)?)?,
            Self::Json(object) => ObjectMeta::deserialize(&object["metadata"])?,
            Self::Cbor | Self::Encrypted => serde_json::from_value(self.to_json()?)?,
        })
    }

    /// The object as the API server serves its stored version, apart from the resource version.
    /// What comes from protobuf is for reading only: fields of a newer Kubernetes lack their names.
    pub fn to_json(&self) -> Result<Value> {
        match self {
            Self::Protobuf {
                api_version,
                kind,
                raw,
            } => decode::object(api_version, kind, raw).context("the protobuf is damaged"),
            Self::Json(object) => {
                let mut object = object.clone();
                if object["apiVersion"] == "apiextensions.k8s.io/v1beta1" {
                    upgrade_crd(&mut object);
                }
                Ok(object)
            }
            Self::Cbor => bail!("the value is stored as CBOR, which this release cannot read"),
            Self::Encrypted => bail!("the value is encrypted by kube-apiserver"),
        }
    }
}

/// Says why a value cannot be read. A bad frame is a fault in the store, so its key is named.
pub(super) fn why_unreadable(key: &str, error: &anyhow::Error) -> String {
    if error.is::<FrameError>() {
        format!("{key}: {error:#}")
    } else {
        format!("{error:#}")
    }
}

/// v1beta1 states once what all versions share, and has no section for a conversion webhook.
fn upgrade_crd(crd: &mut Value) {
    crd["apiVersion"] = json!("apiextensions.k8s.io/v1");
    let Some(spec) = crd["spec"].as_object_mut() else {
        return;
    };
    spec.remove("version");
    if spec.get("preserveUnknownFields") == Some(&json!(false)) {
        spec.remove("preserveUnknownFields");
    }
    let shared = [
        ("validation", "schema"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ]
    .map(|(old, new)| Some((new.to_owned(), spec.remove(old)?)));
    for version in objects_in(spec.get_mut("versions")) {
        version.extend(shared.iter().flatten().cloned());
        for column in objects_in(version.get_mut("additionalPrinterColumns")) {
            let path = column.remove("JSONPath");
            column.extend(path.map(|path| ("jsonPath".to_owned(), path)));
        }
    }
    if let Some(Value::Object(conversion)) = spec.get_mut("conversion") {
        let moved = [
            ("webhookClientConfig", "clientConfig"),
            ("conversionReviewVersions", "conversionReviewVersions"),
        ]
        .map(|(old, new)| Some((new, conversion.remove(old)?)));
        if moved.iter().any(Option::is_some) {
            conversion.insert("webhook".to_owned(), moved.into_iter().flatten().collect());
        }
    }
}

fn objects_in(
    list: Option<&mut Value>,
) -> impl Iterator<Item = &mut serde_json::Map<String, Value>> {
    let items = list.and_then(Value::as_array_mut).into_iter().flatten();
    items.filter_map(Value::as_object_mut)
}
