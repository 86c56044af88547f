//! Tests the authority filter alone, and in front of hyper with a randomized HPACK encoder.

use std::collections::VecDeque;

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rand::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::transport::net::http2_frames::DATA;

const END_STREAM: u8 = 1;
const SETTINGS: u8 = 4;

/// The filter's output when `frames` arrive in chunks of `cut` bytes.
fn filtered(frames: &[u8], cut: usize) -> io::Result<Vec<u8>> {
    let mut filter = AnyAuthority::new((), true, &Account::default()).filter;
    let mut out = Vec::new();
    for piece in [PREFACE, frames].concat().chunks(cut) {
        let (unchanged, more) = filter.feed(piece)?;
        out.extend_from_slice(&piece[..unchanged]);
        out.extend_from_slice(&more);
    }
    Ok(out.split_off(PREFACE.len()))
}

#[test]
fn ordinary_requests_and_http1_pass_in_place() {
    let headers = frame(HEADERS, END_HEADERS, 1, b"\x83\x41\x06a:2379");
    let http2 = [PREFACE, &headers, &frame(DATA, 0, 1, b"\x81")].concat();
    for sent in [&http2[..], b"PUT / HTTP/1.1\r\n\r\n"] {
        let fed = AnyAuthority::new((), true, &Account::default())
            .filter
            .feed(sent)
            .unwrap();
        assert_eq!(fed, (sent.len(), Bytes::new()));
    }
}

#[test]
fn a_block_is_filtered_across_padding_continuations_and_any_cut() {
    let data = frame(DATA, 0, 1, &frame(HEADERS, END_HEADERS, 1, b"\x81"));
    let sent = [
        frame(
            HEADERS,
            PADDED | PRIORITY,
            1,
            b"\x02prio.\x83\x41\x04/t\0\0",
        ),
        frame(CONTINUATION, 0, 1, b""),
        frame(CONTINUATION, END_HEADERS, 1, b"mp\x86"),
        data.clone(),
        frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\x83\x81"),
    ]
    .concat();
    let expected = [
        frame(HEADERS, END_HEADERS, 1, b"\x83\x86"),
        data,
        frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\x83"),
    ];
    for cut in 1..=PREFACE.len() + sent.len() {
        assert_eq!(filtered(&sent, cut).unwrap(), expected.concat(), "{cut}");
    }
}

#[test]
fn protocol_violations_reach_h2_unchanged() {
    let open = frame(HEADERS, 0, 1, b"\x81");
    for sent in [
        [&open[..], &frame(DATA, 0, 1, b"x")].concat(),
        [&open[..], &frame(CONTINUATION, END_HEADERS, 3, b"")].concat(),
        frame(HEADERS, END_HEADERS | PADDED, 1, b"\x09\x81"),
        frame(HEADERS, END_HEADERS, 1, b"\x81\x41\x09short"),
        frame(HEADERS, END_HEADERS, 1, b"\x81\xff\x7f"),
        frame(HEADERS, END_HEADERS, 1, &vec![0x81; PAYLOAD_BYTES_MAX + 1]),
    ] {
        for cut in [1, 7, 1 << 20] {
            assert_eq!(filtered(&sent, cut).unwrap(), sent);
        }
    }
}

#[test]
fn a_block_that_never_ends_is_not_held_without_bound() {
    let more = frame(CONTINUATION, 0, 1, &[0; PAYLOAD_BYTES_MAX]);
    let sent = [
        frame(HEADERS, 0, 1, b""),
        more.repeat(BLOCK_BYTES_MAX / PAYLOAD_BYTES_MAX),
    ];
    let error = filtered(&sent.concat(), 1 << 16).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[test]
fn random_bytes_as_an_authority_are_kept_or_removed_whole() {
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let length = random.random_range(0..12);
        let mut block = vec![0x41, 0x80 | length];
        block.extend((0..length).map(|_| random.random::<u8>() | random.random::<u8>()));
        let out = Table::default().filter(&block).unwrap();
        assert!(out.is_empty() || out == block);
    }
}

/// An HPACK encoder that picks any of the forms that a field can have.
struct Encoder {
    random: StdRng,
    table: VecDeque<(String, String)>,
    block: Vec<u8>,
}

impl Encoder {
    fn integer(&mut self, pattern: u8, mask: usize, value: usize) {
        self.block.push(pattern | value.min(mask) as u8);
        if value >= mask {
            prost::encoding::encode_varint((value - mask) as u64, &mut self.block);
        }
    }

    fn text(&mut self, text: &str) {
        let mut coded = Vec::new();
        httlib_huffman::encode(text.as_bytes(), &mut coded).unwrap();
        let forms = [(0x80, &coded[..]), (0, text.as_bytes())];
        let &(pattern, bytes) = forms.choose(&mut self.random).unwrap();
        self.integer(pattern, 0x7f, bytes.len());
        self.block.extend(bytes);
    }

    fn field(&mut self, name: &str, value: &str) {
        let dynamic = (62..)
            .zip(&self.table)
            .map(|(index, (name, value))| (index, &name[..], &value[..]));
        let named = dynamic
            .chain([(1, ":authority", "")])
            .filter(|entry| entry.1 == name);
        let choices = named
            .map(|entry| (entry.0, entry.2 == value))
            .chain([(0, false)]);
        let (index, whole) = choices.choose(&mut self.random).unwrap();
        if whole {
            return self.integer(0x80, 0x7f, index);
        }
        let forms = [(0x40, 0x3f), (0x40, 0x3f), (0, 0xf), (0x10, 0xf)];
        let &(pattern, mask) = forms.choose(&mut self.random).unwrap();
        self.integer(pattern, mask, index);
        if index == 0 {
            self.text(name);
        }
        self.text(value);
        if pattern == 0x40 {
            self.table.push_front((name.to_owned(), value.to_owned()));
            let size = |(name, value): &(String, String)| name.len() + value.len() + 32;
            while self.table.iter().map(size).sum::<usize>() > 4096 {
                self.table.pop_back();
            }
        }
    }
}

#[tokio::test]
async fn a_preface_that_arrives_in_pieces_is_not_taken_for_http1() {
    for piece_bytes in 1..=PREFACE.len() {
        let (mut client, server) = tokio::io::duplex(piece_bytes);
        let server = TokioIo::new(AnyAuthority::new(server, true, &Account::default()));
        let service = hyper::service::service_fn(|_| {
            std::future::ready(io::Result::Ok(http::Response::new(String::new())))
        });
        let builder = auto::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(server, service).into_owned());

        let (mut answers, mut requests) = tokio::io::split(&mut client);
        let mut header = [0; FRAME_HEADER_BYTES];
        let exchange =
            tokio::try_join!(requests.write_all(PREFACE), answers.read_exact(&mut header));
        exchange.unwrap();
        assert_eq!(Frame::parse(&header).kind, SETTINGS, "{piece_bytes}");
    }
}

#[tokio::test]
async fn h2_decodes_all_other_fields_as_the_client_sent_them() {
    let (client, server) = tokio::io::duplex(61);
    let (seen, mut requests) = tokio::sync::mpsc::channel(1);
    let service = hyper::service::service_fn(move |request: http::Request<_>| {
        seen.try_send(request.into_parts().0).unwrap();
        std::future::ready(io::Result::Ok(http::Response::new(String::new())))
    });
    let server = TokioIo::new(AnyAuthority::new(server, true, &Account::default()));
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(builder.serve_connection(server, service));
    let (mut answers, mut client) = tokio::io::split(client);
    tokio::spawn(async move { tokio::io::copy(&mut answers, &mut tokio::io::sink()).await });
    client
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, b"")].concat())
        .await
        .unwrap();

    let mut encoder = Encoder {
        random: StdRng::seed_from_u64(1),
        table: VecDeque::new(),
        block: Vec::new(),
    };
    let larger_than_the_table = "a:1,".repeat(1100);
    for request in 0..2000 {
        let host = format!("etcd-{request}.example");
        let valid = ["localhost:2379", "[::1]:2379", &host];
        let all = valid
            .into_iter()
            .chain(["", "/run/etcd.sock", "tmp%2Fs", "a:1,b:2"]);
        let authority = match request % 500 {
            250 => &larger_than_the_table,
            _ => all.choose(&mut encoder.random).unwrap(),
        };
        // GET, http, "/".
        encoder.block = vec![0x82, 0x86, 0x84];
        encoder.field(":authority", authority);
        let fields =
            ["a", "b", "c"].map(|name| (name, encoder.random.random_range(0..3).to_string()));
        for (name, value) in &fields {
            encoder.field(name, value);
        }
        let headers = frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            2 * request + 1,
            &encoder.block,
        );
        client.write_all(&headers).await.unwrap();
        let got = tokio::time::timeout(std::time::Duration::from_secs(60), requests.recv());
        let got = got.await.expect("the request is not reset").unwrap();
        let kept = got.uri.authority().map(http::uri::Authority::as_str);
        assert_eq!(kept, valid.contains(&authority).then_some(authority));
        for (name, value) in fields {
            assert_eq!(got.headers[name], value, "request {request}");
        }
    }
}
