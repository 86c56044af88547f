//! Checks that a handshake uses the group for which the client has sent its first key.

use rustls::HandshakeKind;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};

use super::*;

#[tokio::test]
async fn the_clients_first_group_is_used_without_another_round_trip() {
    let authority = issued();
    let server = authority.start(&HTTPS);
    for kx_groups in [
        // The order of Go's clients.
        vec![X25519, SECP256R1, SECP384R1],
        vec![SECP256R1, SECP384R1],
        vec![SECP384R1, X25519],
        vec![SECP384R1],
    ] {
        let first = kx_groups[0].name();
        let provider = CryptoProvider {
            kx_groups,
            ..provider()
        };
        let client = authority.client_of(provider, None, &[b"h2"], &[&TLS13]);
        let stream = TcpStream::connect(("127.0.0.1", server.port)).await;
        let stream = client.over(stream.unwrap()).await.unwrap();

        let (_, connection) = stream.get_ref();
        let group = connection.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), first);
        assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
    }
}
