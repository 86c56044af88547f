//! Calls any gRPC method by its name, with credentials, for tests that are tables or scripts.
//!
//! Messages are protobuf's JSON, except that the bytes fields of a request are plain text.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor};
use serde_json::{Value, json};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

use crate::client::Client;
use crate::wait::TIMEOUT;

/// The services and messages of `ballast-api`.
pub static API: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(ballast_api::DESCRIPTORS).expect("the build made the descriptors")
});

/// A connection, made on first use, and the token for its calls.
#[derive(Clone, Debug)]
pub struct Session {
    pub channel: Channel,
    pub token: Option<String>,
}

impl Session {
    /// Without TLS and without credentials.
    pub fn at(address: &str) -> Result<Self> {
        let channel = Client::at(address)?.channel;
        Ok(Self {
            channel,
            token: None,
        })
    }

    /// Trusts `ca.crt` in `folder`, and presents `NAME.crt` with `NAME.key`.
    pub fn with_certificate(url: &str, folder: &Path, name: &str) -> Result<Self> {
        let read = |name, extension| std::fs::read(folder.join(format!("{name}.{extension}")));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca", "crt")?))
            .identity(Identity::from_pem(read(name, "crt")?, read(name, "key")?));
        let channel = Endpoint::from_shared(url.to_owned())?
            .tls_config(tls)?
            .connect_lazy();
        Ok(Self {
            channel,
            token: None,
        })
    }

    /// The same connection with another token.
    #[must_use]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self {
            channel: self.channel.clone(),
            token: token.map(str::to_owned),
        }
    }

    /// Sends one request to a method such as `KV/Put`, and returns the first response. The package
    /// defaults to `etcdserverpb`. A method that is not in [`API`] has empty messages.
    pub async fn call(&self, method: &str, mut request: Value) -> Result<Value, Status> {
        let package = if method.contains('.') {
            ""
        } else {
            "etcdserverpb."
        };
        let path = format!("/{package}{method}");
        let (input, output) = messages(&path[1..]).unwrap_or_else(|| {
            let empty = API.get_message_by_name("etcdserverpb.EmptyResponse");
            empty
                .clone()
                .zip(empty)
                .expect("it is in raft_internal.proto")
        });
        encode_bytes(&mut request, &Kind::Message(input.clone()));
        let request = DynamicMessage::deserialize(input, request);
        let mut request = Request::new(request.expect("the request fits the method"));
        if let Some(token) = &self.token {
            let token = token.parse().expect("a token is ASCII");
            request.metadata_mut().insert("token", token);
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        let response = async {
            grpc.ready()
                .await
                .map_err(|error| Status::from_error(error.into()))?;
            let path = path.parse().expect("a method name is a path");
            let responses = grpc
                .server_streaming(request, path, Dynamic(output))
                .await?;
            responses.into_inner().message().await
        };
        let response = tokio::time::timeout(TIMEOUT, response).await;
        Ok(json!(
            response.map_err(|_| Status::deadline_exceeded(method))??
        ))
    }

    /// Logs in as a user that [`Self::add_user`] added.
    pub async fn login(&self, name: &str) -> Result<Self, Status> {
        let login = json!({"name": name, "password": password(name)});
        let response = self.call("Auth/Authenticate", login).await?;
        Ok(self.with_token(response["token"].as_str()))
    }

    /// Adds a user, and a role of the same name with these permissions: type, key and range end.
    pub async fn add_user(&self, name: &str, permissions: &[[&str; 3]]) -> Result<(), Status> {
        let user = json!({"name": name, "password": password(name)});
        self.call("Auth/UserAdd", user).await?;
        self.call("Auth/RoleAdd", json!({"name": name})).await?;
        for [kind, key, end] in permissions {
            let perm = json!({"permType": kind, "key": key, "range_end": end});
            let grant = json!({"name": name, "perm": perm});
            self.call("Auth/RoleGrantPermission", grant).await?;
        }
        let grant = json!({"user": name, "role": name});
        self.call("Auth/UserGrantRole", grant).await.map(drop)
    }

    /// Adds root, enables authentication, and logs in as root.
    pub async fn enable_auth(&self) -> Result<Self, Status> {
        self.add_user("root", &[]).await?;
        self.call("Auth/AuthEnable", json!({})).await?;
        self.login("root").await
    }
}

/// The password that [`Session::add_user`] gives a user.
pub fn password(name: &str) -> String {
    format!("password-of-{name}")
}

/// The types of a method's request and response.
fn messages(method: &str) -> Option<(MessageDescriptor, MessageDescriptor)> {
    let (service, name) = method.split_once('/')?;
    let service = API.get_service_by_name(service)?;
    let method = service.methods().find(|method| method.name() == name)?;
    Some((method.input(), method.output()))
}

fn encode_bytes(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => *text = STANDARD.encode(&text),
        (Value::Array(items), _) => items.iter_mut().for_each(|item| encode_bytes(item, kind)),
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = message.get_field_by_name(name);
                encode_bytes(value, &field.expect("the message has the field").kind());
            }
        }
        _ => {}
    }
}

/// A codec for responses of this type.
#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, item: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(buffer)
            .map_err(|error| Status::from_error(error.into()))
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let message = DynamicMessage::decode(self.0.clone(), buffer);
        message
            .map(Some)
            .map_err(|error| Status::from_error(error.into()))
    }
}
