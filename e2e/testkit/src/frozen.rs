//! Clients that stop reading their sockets, as a suspended process does.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb as pb;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};

/// Small, so that what the client does not read stays with the member.
const RECEIVE_BUFFER_BYTES: u32 = 4096;

/// How a watcher talks to the member.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    Json,
    Grpc { window_bytes: u32 },
}

/// A connection that is not read any more.
#[derive(Debug)]
pub struct Frozen(TcpStream);

impl Frozen {
    /// Watches a key, and freezes once the watch is created.
    pub async fn watch(member: SocketAddr, protocol: Protocol, key: &str) -> Result<Self> {
        match protocol {
            Protocol::Json => {
                let create = format!(r#"{{"create_request":{}}}"#, json_key(key));
                Self::after(member, &post("watch", &create), br#""created":true"#).await
            }
            Protocol::Grpc { window_bytes } => {
                // The response ends with these two fields.
                let created = pb::WatchResponse {
                    watch_id: 1,
                    created: true,
                    ..Default::default()
                };
                Self::after(
                    member,
                    &grpc_watch(key, window_bytes),
                    &created.encode_to_vec(),
                )
                .await
            }
        }
    }

    /// Asks for a key and for the end of the connection, and freezes when the response begins.
    pub async fn get(member: SocketAddr, key: &str) -> Result<Self> {
        Self::after(member, &post("kv/range", &json_key(key)), b"200 OK").await
    }

    /// Whether the member has reset the connection. An ordinary close does not count.
    pub fn is_reset(&self) -> bool {
        self.0.peer_addr().is_err()
    }

    async fn after(member: SocketAddr, request: &[u8], awaited: &[u8]) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        let mut stream = BufReader::new(socket.connect(member).await?);
        stream.write_all(request).await?;

        let mut response = Vec::new();
        while !response.ends_with(awaited) {
            let read = stream
                .read_until(awaited[awaited.len() - 1], &mut response)
                .await?;
            ensure!(read > 0, "the member answered {}", response.escape_ascii());
        }
        Ok(Self(stream.into_inner()))
    }
}

fn json_key(key: &str) -> String {
    format!(r#"{{"key":"{}"}}"#, BASE64_STANDARD.encode(key))
}

fn post(method: &str, body: &str) -> Vec<u8> {
    let head = format!("POST /v3/{method} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
    format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into()
}

/// The frames are written by hand, because a library would go on reading the socket.
fn grpc_watch(key: &str, window_bytes: u32) -> Vec<u8> {
    // Each of these is a frame's type and its flags.
    const DATA: [u8; 2] = [0, 0];
    const ALL_HEADERS: [u8; 2] = [1, 4];
    const SETTINGS: [u8; 2] = [4, 0];
    const WINDOW_UPDATE: [u8; 2] = [8, 0];
    const INITIAL_WINDOW_SIZE: &[u8] = &[0, 4];

    let literal = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "localhost"),
        (":path", "/etcdserverpb.Watch/Watch"),
        ("content-type", "application/grpc"),
    ];
    let headers = headers.map(|(name, value)| [vec![0], literal(name), literal(value)].concat());

    let create = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        watch_id: 1,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let message = pb::WatchRequest { request_union }.encode_to_vec();
    let length = |bytes: &[u8]| (bytes.len() as u32).to_be_bytes();

    let frame = |kind: [u8; 2], stream: u32, payload: &[u8]| {
        [&length(payload)[1..], &kind, &stream.to_be_bytes(), payload].concat()
    };
    let window = window_bytes.to_be_bytes();
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, &[INITIAL_WINDOW_SIZE, &window].concat()),
        frame(WINDOW_UPDATE, 0, &window),
        frame(ALL_HEADERS, 1, &headers.concat()),
        frame(DATA, 1, &[&[0][..], &length(&message), &message].concat()),
    ]
    .concat()
}
